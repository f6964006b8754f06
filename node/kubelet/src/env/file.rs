//! The format of the files of `fileKeyRef` (KEP-3721), as upstream's `pkg/kubelet/util/env` reads
//! it: `KEY='value'`, with comments, and without escapes.

use std::collections::{BTreeMap, HashMap};

const BLANKS: [char; 2] = [' ', '\t'];

/// The files of a container, by volume and path.
pub(crate) type EnvFiles = BTreeMap<(String, String), EnvFile>;

/// The variables of a file, up to its first syntax error.
#[derive(Debug, Default)]
pub(crate) struct EnvFile {
    values: HashMap<String, String>,
    /// Never quotes the file, which may hold secrets.
    error: Option<String>,
}

impl EnvFile {
    pub(crate) fn parse(text: &str) -> Self {
        let mut file = Self::default();
        let mut lines = text.lines().zip(1_usize..);
        while let Some((line, number)) = lines.next() {
            let line = line.trim_start_matches(BLANKS);
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            match assignment(line, lines.by_ref().map(|(line, _)| line)) {
                Ok((name, value)) => {
                    file.values.entry(name.to_owned()).or_insert(value);
                }
                Err(why) => {
                    file.error = Some(format!("line {number}: {why}"));
                    break;
                }
            }
        }
        file
    }

    /// The first value of a key. An empty one counts as missing.
    ///
    /// # Errors
    /// A syntax error comes before the key.
    pub(crate) fn get(&self, key: &str) -> Result<Option<&str>, &str> {
        match (self.values.get(key), &self.error) {
            (None, Some(error)) => Err(error),
            (value, _) => Ok(value.map(String::as_str).filter(|value| !value.is_empty())),
        }
    }
}

/// Parses the assignment that begins with `line`. Its value may continue in `more`.
fn assignment<'a>(
    line: &'a str,
    mut more: impl Iterator<Item = &'a str>,
) -> Result<(&'a str, String), &'static str> {
    let (name, rest) = line.split_once('=').ok_or("missing '='")?;
    if name.is_empty() || name.ends_with(BLANKS) {
        return Err("'=' must directly follow a name");
    }
    // A shell assigns nothing in this case.
    if rest.starts_with(BLANKS) {
        return Ok((name, String::new()));
    }
    let mut value = String::new();
    let mut rest = rest
        .strip_prefix('\'')
        .ok_or("the value must be in single quotes")?;
    loop {
        if let Some((last, after)) = rest.split_once('\'') {
            let after = after.trim_start_matches(BLANKS);
            if !after.is_empty() && !after.starts_with('#') {
                return Err("only a comment may follow the closing quote");
            }
            value.push_str(last);
            return Ok((name, value));
        }
        value.extend([rest, "\n"]);
        rest = more.next().ok_or("the quote is not closed")?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_rules() {
        for (text, expected) in [
            (
                "# K='no'\n\n  K='a $b \\n' # why\nK='second'",
                Ok(Some("a $b \\n")),
            ),
            ("A='x\nK=y'\r\nK='one\n\n two'", Ok(Some("one\n\n two"))),
            ("K='v'\nnonsense", Ok(Some("v"))),
            ("K=''", Ok(None)),
            ("K= 'v'", Ok(None)),
            ("A='\n'\nnonsense\nK='v'", Err("line 3: missing '='")),
            ("K=v", Err("line 1: the value must be in single quotes")),
            ("K ='v'", Err("line 1: '=' must directly follow a name")),
            (
                "K='v'w",
                Err("line 1: only a comment may follow the closing quote"),
            ),
            ("K='v\n", Err("line 1: the quote is not closed")),
        ] {
            assert_eq!(EnvFile::parse(text).get("K"), expected, "{text}");
        }
    }
}
