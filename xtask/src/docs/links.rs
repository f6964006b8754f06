//! Links between Markdown pages. Paths are relative to the checkout.

use std::collections::{BTreeMap, BTreeSet};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::{Pages, SUMMARY};

/// What the links of a page lead to, and what links to it may name.
#[derive(Default)]
pub(super) struct Outline {
    links: Vec<Link>,
    anchors: BTreeSet<String>,
}

/// A link or an image whose target is not on the web.
struct Link {
    /// `None` if it is outside the checkout.
    target: Option<String>,
    url: String,
    line: usize,
}

impl Outline {
    pub(super) fn parse(page: &str, text: &str) -> Self {
        let mut outline = Self::default();
        let mut heading = String::new();
        for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
            match event {
                Event::Start(Tag::Heading { .. }) => heading.clear(),
                Event::Text(part) | Event::Code(part) => heading.push_str(&part),
                Event::End(TagEnd::Heading(_)) => outline.add_anchor(&heading),
                Event::Start(
                    Tag::Link { dest_url: url, .. } | Tag::Image { dest_url: url, .. },
                ) if !url.contains([':', '@']) => {
                    let line = text.split_at(range.start).0.matches('\n').count() + 1;
                    outline.links.push(Link {
                        target: resolve(page, &url),
                        url: url.to_string(),
                        line,
                    });
                }
                _ => {}
            }
        }
        outline
    }

    /// Names a heading as GitHub and mdBook do.
    fn add_anchor(&mut self, heading: &str) {
        let mut name = heading.to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
        let mut anchor = name.clone();
        let mut number = 0;
        while !self.anchors.insert(anchor) {
            number += 1;
            anchor = format!("{name}-{number}");
        }
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = &str> {
        self.links.iter().filter_map(|link| link.target.as_deref())
    }
}

/// The broken links, and the pages of the book that its summary lacks.
pub(super) fn problems(pages: &Pages, is_file: impl Fn(&str) -> bool) -> Vec<String> {
    let outlines: BTreeMap<&str, Outline> = pages
        .iter()
        .map(|(page, text)| (page.as_str(), Outline::parse(page, text)))
        .collect();
    let listed: BTreeSet<&str> = outlines
        .get(SUMMARY)
        .into_iter()
        .flat_map(Outline::targets)
        .collect();
    let mut problems = Vec::new();
    for (&page, outline) in &outlines {
        if page.starts_with("docs/") && page != SUMMARY && !listed.contains(page) {
            problems.push(format!("{page}: not listed in {SUMMARY}"));
        }
        for Link { target, url, line } in &outline.links {
            let Some(target) = target.as_deref().filter(|target| is_file(target)) else {
                problems.push(format!(
                    "{page}:{line}: {url} is not a file of the repository"
                ));
                continue;
            };
            if let Some(((_, anchor), outline)) = url.split_once('#').zip(outlines.get(target))
                && !outline.anchors.contains(anchor)
            {
                problems.push(format!("{page}:{line}: {target} has no heading #{anchor}"));
            }
        }
    }
    problems
}

fn resolve(page: &str, url: &str) -> Option<String> {
    let path = url.split('#').next()?;
    if path.is_empty() {
        return Some(page.to_owned());
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    for part in [".."].into_iter().chain(path.split('/')) {
        match part {
            "" => return None,
            "." => {}
            ".." => parts.truncate(parts.len().checked_sub(1)?),
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_links_and_unlisted_pages_are_found() {
        let text = "# Skep's `top`\n# Skep's `top`\n\
                    [a](#skeps-top-1) [b](../b.md#b) [c](https://example.com/c) `[d](d.md)`\n\
                    [e](../b.md#e)\n![f](f.svg)\n[g][g]\n\n[g]: ../../../docs/b.md\n";
        let pages = [
            (SUMMARY, "[A](a/a.md)"),
            ("docs/a/a.md", text),
            ("docs/b.md", "# B\n```\n# e\n```\n"),
        ];
        let pages = Pages::from(pages.map(|(page, text)| (page.to_owned(), text.to_owned())));
        assert_eq!(
            problems(&pages, |path| pages.contains_key(path)),
            [
                "docs/a/a.md:4: docs/b.md has no heading #e",
                "docs/a/a.md:5: f.svg is not a file of the repository",
                "docs/a/a.md:6: ../../../docs/b.md is not a file of the repository",
                "docs/b.md: not listed in docs/SUMMARY.md",
            ]
        );
    }
}
