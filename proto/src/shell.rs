//! Quotes the words of the commands that `quorate`, the operator and the kubectl plugin print for people to paste.

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};

/// Whether a character is visible or a space, and leaves its neighbours in place. The rule is Go's `unicode.IsPrint`.
pub fn is_printable(c: char) -> bool {
    let unprintable = GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    matches!(c, ' '..='~')
        || !unprintable.contains(CodePointMapData::<GeneralCategory>::new().get(c))
}

/// Returns one word that a POSIX shell turns into these bytes. Returns `None` for a NUL, which no argument can have.
pub fn shell_word(bytes: &[u8]) -> Option<String> {
    let is_inert = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._".contains(byte);
    if bytes.contains(&0) {
        return None;
    }
    // fish reads a backslash as an escape even between single quotes.
    let is_literal = |text: &&str| text.chars().all(|c| is_printable(c) && c != '\\');
    if let Some(text) = str::from_utf8(bytes).ok().filter(is_literal) {
        let is_plain = bytes.iter().all(|byte| is_inert(byte) || b"-=:@,+".contains(byte));
        // zsh replaces `=name` by the path of that command, in an assignment also after a colon.
        let is_expanded = text.starts_with('=') || text.contains(":=");
        let is_bare = is_plain && !is_expanded && !text.is_empty();
        return Some(if is_bare {
            text.into()
        } else {
            format!("'{}'", text.replace('\'', r"'\''"))
        });
    }

    // `$(…)` drops final line feeds. They need `$'…'`, which is less portable: dash reads that as other, harmless text.
    let line_feeds = bytes.iter().rev().take_while(|byte| **byte == b'\n').count();
    let octal = |byte: &u8| match is_inert(byte) {
        true => char::from(*byte).to_string(),
        false => format!("\\{byte:03o}"),
    };
    let format: String = bytes[..bytes.len() - line_feeds].iter().map(octal).collect();
    Some(format!("\"$(printf '{format}')\"{}", r"$'\n'".repeat(line_feeds)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_back_every_word() {
        let mut random = fastrand::Rng::with_seed(quorate_seeds::seed(0));
        let mut keys = vec![Vec::from_iter(1..=u8::MAX), Vec::new(), b"\n".to_vec()];
        for alphabet in [&b"a-'\"$`!*~ ;#(=%:@,+"[..], b"a1-'\"$`\\\n%\xff\x1b"] {
            let mut byte = || alphabet[random.usize(..alphabet.len())];
            keys.extend((0..100).map(|len| Vec::from_iter((0..len % 7).map(|_| byte()))));
        }
        let words = Vec::from_iter(keys.iter().map(|key| shell_word(key).unwrap()));
        assert!(words.concat().chars().all(is_printable));
        let script = format!("printf '%s\\0' {}", words.join(" "));
        let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(output.stdout, [keys.join(&0), vec![0]].concat());
        assert_eq!(shell_word(b"/app/web-1").unwrap(), "/app/web-1");
        assert_eq!(shell_word(b"a=http://b:1,c@d+").unwrap(), "a=http://b:1,c@d+");
        assert_eq!(shell_word(b"=sh").unwrap(), "'=sh'");
        assert_eq!(shell_word(b"a\0b"), None);
    }
}
