//! `$(VAR)` references, as upstream's `third_party/forked/golang/expansion`.

use std::collections::HashMap;

use crate::budget::{Budget, Exceeded};

/// Replaces each `$(NAME)` by its value from `lookup`. `$$` becomes one dollar sign; an unknown
/// name stays as it is. The result is taken from `budget`.
pub(crate) fn expand<'a>(
    text: &str,
    lookup: impl Fn(&str) -> Option<&'a str>,
    budget: &mut Budget,
) -> Result<String, Exceeded> {
    let mut expanded = String::new();
    let mut push = |part: &str| budget.take(part.len()).map(|()| expanded.push_str(part));
    // No reference begins after the last `)`, so nothing is searched twice.
    let tail_len = text.rsplit(')').next().map_or(0, str::len);
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('$') {
        push(before)?;
        let reference = after
            .strip_prefix('(')
            .filter(|inner| inner.len() > tail_len);
        rest = match reference.and_then(|inner| inner.split_once(')')) {
            Some((name, after)) => {
                match lookup(name) {
                    Some(value) => push(value)?,
                    None => ["$(", name, ")"].into_iter().try_for_each(&mut push)?,
                }
                after
            }
            None => {
                push("$")?;
                after.strip_prefix('$').unwrap_or(after)
            }
        };
    }
    push(rest)?;
    Ok(expanded)
}

/// A container's environment by name, for [`expand`].
pub(crate) fn by_name(env: &[(String, String)]) -> HashMap<&str, &str> {
    env.iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_rules() {
        let lookup = |name: &str| (name == "A").then_some("1");
        for (text, expected) in [
            ("$(A)-$(A)", "1-1"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$A", "$A"),
            ("$(A", "$(A"),
            ("end$", "end$"),
            ("", ""),
            ("$(A)$()$(", "1$()$("),
        ] {
            let within = |bytes| expand(text, lookup, &mut Budget::new(bytes, "a test"));
            assert_eq!(within(expected.len()).as_deref(), Ok(expected), "{text}");
            if let Some(limit) = expected.len().checked_sub(1) {
                let error = within(limit).unwrap_err().to_string();
                assert_eq!(
                    error,
                    format!("exceeds the limit of {limit} bytes for a test"),
                    "{text}"
                );
            }
        }
    }
}
