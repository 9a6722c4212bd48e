//! Revisions, sizes and counts.

use super::{InputError, is_digits, scaled, split_while};

/// The characters that stand between groups of three digits. Some locales use spaces that do not break.
const SEPARATORS: [char; 6] = [',', '\'', ' ', '\u{a0}', '\u{202f}', '\u{2019}'];

/// Reads a revision like `1561`, `1,561`, `1_561` or `0x619`. The caller checks the range, also the sign.
///
/// # Errors
/// [`InputError::Revision`].
pub fn revision(text: &str) -> Result<i64, InputError> {
    let text = text.trim().to_lowercase();
    let (sign, unsigned) = text.split_at(usize::from(text.starts_with(['-', '+'])));
    let (radix, digits) = match unsigned.strip_prefix("0x") {
        Some(hex) => (16, Some(hex.to_owned()).filter(|hex| !hex.contains(['-', '+']))),
        None => (10, ungrouped(unsigned)),
    };
    let number = digits.and_then(|it| i64::from_str_radix(&format!("{sign}{it}"), radix).ok());
    number.ok_or(InputError::Revision)
}

/// Reads a [`revision`] that a cluster can have. Its first one is 1.
///
/// # Errors
/// [`InputError::Revision`] and [`InputError::RevisionBelowOne`].
pub fn existing_revision(text: &str) -> Result<i64, InputError> {
    Some(revision(text)?).filter(|revision| *revision >= 1).ok_or(InputError::RevisionBelowOne)
}

/// Reads bytes like `8Gi`, `1.5 GiB` or `2gb`, and all forms of [`count`]. `G` is 1000³, and `Gi` is 1024³.
///
/// # Errors
/// [`InputError::Size`].
pub fn size(text: &str) -> Result<u64, InputError> {
    let text = text.trim().to_lowercase();
    let number = ["bytes", "b"].iter().find_map(|unit| text.strip_suffix(unit));
    count(number.unwrap_or(&text)).map_err(|_| InputError::Size)
}

/// Reads `5000`, `5_000`, `5,000,000`, `5k` or `1.5 Gi`, and rounds down.
///
/// # Errors
/// [`InputError::Count`].
pub fn count(text: &str) -> Result<u64, InputError> {
    let text = text.trim().to_lowercase();
    let (number, unit) = split_while(&text, |c| !c.is_alphabetic());
    let total = factor(unit).and_then(|factor| multiplied(number.trim_end(), factor));
    total.and_then(|total| total.try_into().ok()).ok_or(InputError::Count)
}

fn factor(unit: &str) -> Option<u128> {
    if unit.is_empty() {
        return Some(1);
    }
    let (letter, base) = unit.strip_suffix('i').map_or((unit, 1000_u128), |letter| (letter, 1024));
    let (_, power) = ["k", "m", "g", "t", "p"].into_iter().zip(1..).find(|it| it.0 == letter)?;
    Some(base.pow(power))
}

fn multiplied(number: &str, factor: u128) -> Option<u128> {
    // Depending on the country, `1.000` and `1,000` are one or a thousand.
    let is_ambiguous = (factor == 1 && number.contains('.')) || number.matches(',').count() == 1;
    if is_ambiguous {
        return None;
    }
    scaled(&ungrouped(number).unwrap_or_else(|| number.replace('_', "")), factor)
}

/// Returns the digits of a whole number. Only groups of three count, so that a list like `15,61` is no number.
fn ungrouped(text: &str) -> Option<String> {
    let Some(separator) = text.chars().find(|c| SEPARATORS.contains(c)) else {
        return text.split('_').all(is_digits).then(|| text.replace('_', ""));
    };
    let (first, rest) = text.split_once(separator)?;
    let begins_well = is_digits(first) && first.len() <= 3 && !first.starts_with('0');
    let has_groups = rest.split(separator).all(|group| is_digits(group) && group.len() == 3);
    (begins_well && has_groups).then(|| text.replace(separator, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_may_have_groups_of_three() {
        for text in ["1561", "1,561", "1_561", "1 561", "1'561", " +1561\n", "01561", "0x619"] {
            assert_eq!(revision(text), Ok(1561), "{text}");
        }
        assert_eq!(revision("-1"), Ok(-1));
        assert_eq!(revision("9,223,372,036,854,775,807"), Ok(i64::MAX));
        let refused =
            "|-|15,61|1,5610|0,561|,561|1,|1.561|1k|1,561 000|--1|0x-1|9223372036854775808";
        for text in refused.split('|') {
            assert_eq!(revision(text), Err(InputError::Revision), "{text}");
        }
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        for text in ["8Gi", "8GiB", "8 gib", "8192Mi", "8589934592", "8,589,934,592 bytes"] {
            assert_eq!(size(text), Ok(8 << 30), "{text}");
        }
        for text in ["1.2 GB", "1.2G", "1200mb", "1_200_000k"] {
            assert_eq!(size(text), Ok(1_200_000_000), "{text}");
        }
        for text in "|1.000|1,000|1,500Gi|-1|Gi|1i|1Xi|1e3|99999Pi|1.2.3G|\u{e4}".split('|') {
            assert_eq!(size(text), Err(InputError::Size), "{text}");
        }
    }
}
