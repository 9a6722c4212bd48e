//! Finds Markdown links whose file or heading does not exist.

use std::path::Path;

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::read;

#[derive(Default)]
pub(super) struct Page {
    pub(super) links: Vec<String>,
    anchors: Vec<String>,
}

impl Page {
    pub(super) fn parse(markdown: &str) -> Self {
        let (mut page, mut heading) = (Self::default(), String::new());
        for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                    page.links.push(dest_url.into_string());
                }
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::Text(text) | Event::Code(text) => heading.push_str(&text),
                Event::End(TagEnd::Heading(_)) => page.anchors.push(anchor(&heading)),
                _ => {}
            }
        }
        page
    }
}

/// Returns the anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let is_dropped = |c: char| !c.is_alphanumeric() && !"-_ ".contains(c);
    heading.to_lowercase().replace(is_dropped, "").replace(' ', "-")
}

/// Returns whether a link on `page` leads to an existing file and heading.
pub(super) fn resolves(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    match anchor {
        "" => target.exists(),
        _ => {
            target.is_file()
                && Page::parse(&read(target)).anchors.iter().any(|known| known == anchor)
        }
    }
}

/// Returns the broken links of a page. Links to other sites are not followed.
pub(super) fn broken(page: &Path) -> Vec<String> {
    let links = Page::parse(&read(page)).links.into_iter();
    links.filter(|link| !link.contains("://") && !resolves(page, link)).collect()
}

#[test]
fn missing_files_and_headings_are_found() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let page = directory.path().join("a.md");
    std::fs::write(page.with_file_name("b.md"), "# One, `two`\n```sh\n# comment\n```\n")?;
    let text = "# Own\n[a](#own) [b](b.md#one-two) `[code](code.md)` [c](b.md#comment) [d](#other) [e]\n\n\
                [e]: c.md\n";
    std::fs::write(&page, text)?;
    assert_eq!(broken(&page), ["b.md#comment", "#other", "c.md"]);
    Ok(())
}
