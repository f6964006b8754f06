//! Code blocks that show a file: those after a line `<!-- example: PATH -->`.

use anyhow::{Context, Result, ensure};

const DIRECTORY: &str = "deploy/examples/";

/// Returns the page with the current contents of the files in its example blocks.
pub(super) fn filled(text: &str, read: impl Fn(&str) -> Result<String>) -> Result<String> {
    let mut filled = String::new();
    let mut lines = text.split_inclusive('\n');
    while let Some(line) = lines.next() {
        filled += line;
        let Some(path) = named_file(line) else {
            continue;
        };
        let start = lines.next().filter(|line| line.starts_with("```"));
        let end = lines
            .find(|line| line.starts_with("```"))
            .filter(|line| line.trim_end() == "```");
        let (start, end) = start
            .zip(end)
            .with_context(|| format!("a code block must follow the example {path}"))?;
        filled.extend([start, read(path)?.trim_end(), "\n", end]);
    }
    Ok(filled)
}

/// Fails if a block differs from its file, or a guide shows no example.
pub(super) fn check(page: &str, text: &str, read: impl Fn(&str) -> Result<String>) -> Result<()> {
    ensure!(
        filled(text, read)? == text,
        "an example differs from its file: run ./x docs"
    );
    let has_example = text
        .lines()
        .filter_map(named_file)
        .any(|path| path.starts_with(DIRECTORY));
    ensure!(
        has_example || !page.starts_with("docs/guides/"),
        "a guide needs an example from {DIRECTORY}"
    );
    Ok(())
}

fn named_file(line: &str) -> Option<&str> {
    line.trim_end()
        .strip_prefix("<!-- example: ")?
        .strip_suffix(" -->")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn guides_need_an_example_that_equals_its_file() {
        let read = |_: &str| -> Result<String> { Ok("new: 1\n".to_owned()) };
        let error = |text: &str| {
            check("docs/guides/a.md", text, read)
                .err()
                .map(|error| error.to_string())
        };
        let old = "# A\n<!-- example: deploy/examples/a.yaml -->\n```yaml\nold: 1\n```\nText.\n```sh\nls\n```\n";
        let new = filled(old, read).unwrap();
        assert_eq!(new, old.replace("old", "new"));
        assert_eq!(error(&new), None);
        assert!(
            error("[a](../../deploy/examples/a.yaml)")
                .unwrap()
                .contains("needs an example")
        );
        assert!(error(old).unwrap().contains("differs from its file"));
        assert!(
            error(&new.replace("```\nText", "Text"))
                .unwrap()
                .contains("a code block must follow")
        );
        assert!(error("# A\n").unwrap().contains("needs an example"));
    }
}
