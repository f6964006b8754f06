//! Completion in shells. The scripts ask `skep __complete WORDS`, which answers as kubectl expects
//! from a plugin: one candidate on each line, optionally with a tab and a description, and then a
//! directive.

mod names;

use std::collections::HashMap;
use std::ffi::OsString;
use std::io::Write as _;

use clap::{Arg, Command, ValueHint};

use self::names::Names;

/// The first argument of a request for candidates.
pub const VERB: &str = "__complete";

// Cobra's directives.
const FILES: &str = ":0";
const NO_FILES: &str = ":4";
const NO_FILES_NO_SPACE: &str = ":6";

/// The words before the one that is completed.
struct Line<'a> {
    command: &'a Command,
    /// The names of the subcommands.
    path: Vec<&'a str>,
    /// The values of flags, by their long names.
    flags: HashMap<&'a str, &'a str>,
    positionals: Vec<&'a str>,
    /// A flag that still needs its value.
    pending: Option<&'a Arg>,
}

/// Prints the candidates for the last word. `skep` is the whole command line.
pub fn run(skep: Command, words: &[OsString]) {
    let words = Vec::from_iter(words.iter().map(|word| word.to_str().unwrap_or_default()));
    let _closed = writeln!(std::io::stdout(), "{}", answer(skep, &words).join("\n"));
}

fn answer(mut skep: Command, words: &[&str]) -> Vec<String> {
    skep.build();
    let (word, before) = words.split_last().unwrap_or((&"", &[]));
    let Some(mut found) = Line::read(&skep, before).candidates(word) else {
        return vec![FILES.to_owned()];
    };
    found.retain(|candidate| candidate.starts_with(*word));
    found.sort();
    found.dedup();
    let is_open = matches!(&found[..], [only] if only.ends_with(['/', '=']));
    found.push(if is_open { NO_FILES_NO_SPACE } else { NO_FILES }.to_owned());
    found
}

impl<'a> Line<'a> {
    fn read(command: &'a Command, words: &[&'a str]) -> Self {
        let mut line = Line {
            command,
            path: Vec::new(),
            flags: HashMap::new(),
            positionals: Vec::new(),
            pending: None,
        };
        for &word in words {
            let flag = line
                .pending
                .take()
                .map(|flag| (flag, Some(word)))
                .or_else(|| line.flag(word));
            match (flag, line.command.find_subcommand(word)) {
                (Some((flag, Some(value))), _) => {
                    line.flags.extend(flag.get_long().map(|name| (name, value)));
                }
                (Some((flag, None)), _) => {
                    line.pending = flag.get_action().takes_values().then_some(flag);
                }
                (None, Some(below)) => {
                    line.path.push(below.get_name());
                    line.command = below;
                }
                (None, None) => line.positionals.push(word),
            }
        }
        line
    }

    /// The flag in a word, and the value that is attached to it.
    fn flag(&self, word: &'a str) -> Option<(&'a Arg, Option<&'a str>)> {
        if let Some(long) = word.strip_prefix("--") {
            let (name, value) = long
                .split_once('=')
                .map_or((long, None), |(name, value)| (name, Some(value)));
            return Some((
                self.command
                    .get_arguments()
                    .find(|arg| arg.get_long() == Some(name))?,
                value,
            ));
        }
        let mut rest = word.strip_prefix('-')?.chars();
        let short = rest.next()?;
        let value = Some(rest.as_str())
            .filter(|value| !value.is_empty())
            .map(|value| value.trim_start_matches('='));
        Some((
            self.command
                .get_arguments()
                .find(|arg| arg.get_short() == Some(short))?,
            value,
        ))
    }

    /// `None` if the word is a file's name.
    fn candidates(&self, word: &'a str) -> Option<Vec<String>> {
        if let Some(flag) = self.pending {
            return self.values(flag, word);
        }
        if let Some((flag, Some(value))) = self.flag(word) {
            let start = word.strip_suffix(value).unwrap_or_default();
            return Some(
                self.values(flag, value)?
                    .iter()
                    .map(|value| format!("{start}{value}"))
                    .collect(),
            );
        }
        let describe = |name: &str, help: Option<&clap::builder::StyledStr>| {
            let help = help
                .map(ToString::to_string)
                .unwrap_or_default()
                .replace('\n', " ");
            format!("{name}\t{}", help.split(". ").next().unwrap_or_default())
        };
        if word.starts_with('-') {
            let flags = self
                .command
                .get_arguments()
                .filter(|arg| !arg.is_hide_set());
            return Some(
                flags
                    .filter_map(|it| {
                        Some(describe(&format!("--{}", it.get_long()?), it.get_help()))
                    })
                    .collect(),
            );
        }
        if let Some(arg) = self.command.get_positionals().nth(self.positionals.len()) {
            return self.values(arg, word);
        }
        let commands = self
            .command
            .get_subcommands()
            .filter(|below| !below.is_hide_set());
        Some(
            commands
                .map(|below| describe(below.get_name(), below.get_about()))
                .collect(),
        )
    }

    fn values(&self, arg: &Arg, word: &str) -> Option<Vec<String>> {
        let choices = arg.get_possible_values();
        if !choices.is_empty() {
            return Some(
                choices
                    .iter()
                    .map(|choice| choice.get_name().to_owned())
                    .collect(),
            );
        }
        if arg.get_value_hint() == ValueHint::AnyPath {
            return None;
        }
        let names = match (
            arg.get_long().unwrap_or(arg.get_id().as_str()),
            &self.path[..],
        ) {
            ("output", ["net", ..]) => {
                return Some(
                    ["table", "wide", "json", "yaml", "jsonpath="]
                        .map(String::from)
                        .into(),
                );
            }
            ("map", _) => {
                return Some(
                    skep_abi::MAPS
                        .iter()
                        .map(|map| map.name.to_owned())
                        .collect(),
                );
            }
            ("kind", ["net", "wait"]) if word.contains('/') => Names::Namespaced("services"),
            ("kind", ["net", "wait"]) => {
                return Some(
                    ["service", "policy", "cluster-policy", "node-policy"]
                        .map(String::from)
                        .into(),
                );
            }
            ("context", _) => Names::Contexts,
            ("namespace", _) => Names::Global("namespaces"),
            ("node", _) | ("target", ["net", .., "ipcache", _]) => Names::Global("nodes"),
            ("pod" | "source", ["net", ..])
            | ("target", ["net", .., "endpoint" | "identity" | "fqdn", _]) => {
                Names::Namespaced("pods")
            }
            ("target", ["net", "policy", ..]) => Names::Namespaced("networkpolicies"),
            ("target", ["net", "wait"]) if self.positionals == ["policy"] => {
                Names::Namespaced("networkpolicies")
            }
            ("target", ["net", "wait"]) if !matches!(self.positionals[..], ["service" | "svc"]) => {
                return Some(Vec::new());
            }
            ("service" | "destination" | "target", ["net", ..]) => Names::Namespaced("services"),
            (_, ["net", "diff"]) if word.contains(['/', '.']) => return None,
            (_, ["net", "diff"]) if arg.is_positional() => Names::Global("nodes"),
            _ => return Some(Vec::new()),
        };
        Some(names.find(word, &self.flags))
    }
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    #[test]
    fn commands_flags_and_fixed_values_need_no_cluster() {
        for (line, expected) in [
            ("ne", "net :4"),
            ("net -n service expl", "explain :4"),
            ("net -w svc li", "list :4"),
            ("net service list --kubec", "--kubeconfig :4"),
            ("net --kubeconfig ", ":0"),
            ("net status --output=jsonp", "--output=jsonpath= :6"),
            ("net map get IPCAC", "IPCACHE :4"),
            ("net map get SVC ", ":4"),
            ("net traffic --by zo", "zone :4"),
        ] {
            let net = crate::NetArgs::augment_args(Command::new("net"));
            let skep = Command::new("skep").subcommand(net);
            let found = answer(skep, &Vec::from_iter(line.split(' ')));
            assert_eq!(
                Vec::from_iter(found.iter().filter_map(|it| it.split('\t').next())).join(" "),
                expected,
                "{line}"
            );
        }
    }
}
