//! The config file: one section per daemon, with the daemon's flags as keys.
//!
//! Flag names are therefore a stable interface: a renamed flag must keep its old name as an alias.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::{Arg, ArgAction, Command, CommandFactory as _};
use serde_json::{Map, Value};

/// The config file of an installed machine.
pub(crate) const PATH: &str = "/etc/skep/config.yaml";

const SECTIONS: [&str; 3] = ["server", "node", "up"];

/// The daemons' `--config` flag. [`expand`] reads it before the other flags are parsed.
#[derive(clap::Args)]
pub(crate) struct Flag {
    /// Path to a YAML config file. The section named after this command has flags as its keys.
    /// Command-line flags take precedence.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// A parsed config file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Config(BTreeMap<String, Map<String, Value>>);

/// Adds the settings from the `--config` file to a daemon's command line.
pub(crate) fn expand(mut words: Vec<OsString>) -> Result<Vec<OsString>> {
    let text: Vec<String> = words
        .iter()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let Some(section) = text.get(1).filter(|verb| SECTIONS.contains(&verb.as_str())) else {
        return Ok(words);
    };
    let after_flag = text
        .iter()
        .position(|word| word == "--config")
        .and_then(|at| text.get(at + 1));
    let file = after_flag
        .map(String::as_str)
        .or_else(|| text.iter().find_map(|word| word.strip_prefix("--config=")));
    let Some(file) = file else { return Ok(words) };
    let mut config = Config::read(Path::new(file))?;
    let command = daemon(section);
    let given = text
        .iter()
        .filter_map(|word| flag(&command, word.strip_prefix("--")?.split('=').next()?));
    let in_environment = |arg: &&Arg| {
        arg.get_env()
            .is_some_and(|name| std::env::var_os(name).is_some())
    };
    for arg in given.chain(command.get_arguments().filter(in_environment)) {
        config.remove(section, arg);
    }
    words.splice(
        2..2,
        config
            .words(section)
            .with_context(|| file.to_owned())?
            .into_iter()
            .map(OsString::from),
    );
    Ok(words)
}

impl Config {
    /// Reads a file and validates its keys, but not their values.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        Config::decode(&text).with_context(|| path.display().to_string())
    }

    fn decode(text: &str) -> Result<Self> {
        // `off` is a flag value, not a boolean.
        let options = serde_saphyr::options! { strict_booleans: true };
        let sections: Option<BTreeMap<String, Option<Map<String, Value>>>> =
            serde_saphyr::from_str_with_options(text, options)?;
        let sections = sections
            .into_iter()
            .flatten()
            .map(|(name, keys)| (name, keys.unwrap_or_default()));
        let config = Config(sections.collect());
        for section in config.0.keys() {
            config.words(section)?;
        }
        Ok(config)
    }

    pub(crate) fn encode(&self) -> Result<String> {
        let yaml = serde_saphyr::to_string(&self.0).context("encode the settings")?;
        Ok(format!(
            "# The keys are the flags of `skep server` and `skep node`. After a change: skep restart\n{yaml}"
        ))
    }

    pub(crate) fn has(&self, section: &str) -> bool {
        self.0.contains_key(section)
    }

    /// Returns the values of a flag, under its name or any alias.
    pub(crate) fn get(&self, section: &str, key: &str) -> Vec<String> {
        let start = format!("--{key}=");
        let words = self.words(section).unwrap_or_default();
        words
            .iter()
            .filter_map(|word| word.strip_prefix(&start))
            .map(str::to_owned)
            .collect()
    }

    /// Replaces the values of a flag.
    pub(crate) fn set(&mut self, section: &str, key: &str, values: &[String]) -> Result<()> {
        let command = section_command(section)?;
        let arg = setting(&command, key)?;
        self.remove(section, arg);
        let value = match values {
            [one] => one
                .parse()
                .map_or_else(|_| Value::from(one.as_str()), Value::Bool),
            several => Value::from(several),
        };
        self.0
            .entry(section.to_owned())
            .or_default()
            .insert(key.to_owned(), value);
        Ok(())
    }

    /// Parses a section and `more` flags as the daemon would.
    pub(crate) fn parse<T: clap::Args>(&self, section: &'static str, more: &[String]) -> Result<T> {
        // Ignore the environment: it is the caller's, not the daemon's.
        let command = T::augment_args(Command::new(section))
            .no_binary_name(true)
            .mut_args(|arg| arg.env(None));
        let matches = command.try_get_matches_from(self.words(section)?.iter().chain(more));
        matches
            .and_then(|matches| T::from_arg_matches(&matches))
            .map_err(|error| {
                let text = error.to_string();
                let problem = text
                    .trim_start_matches("error: ")
                    .split("\n\n")
                    .next()
                    .unwrap_or_default();
                anyhow!(
                    "{section}: {}",
                    problem.split_whitespace().collect::<Vec<_>>().join(" ")
                )
            })
    }

    fn remove(&mut self, section: &str, arg: &Arg) {
        if let Some(keys) = self.0.get_mut(section) {
            keys.retain(|key, _| !is_named(arg, key));
        }
    }

    /// Converts a section to flags.
    fn words(&self, section: &str) -> Result<Vec<String>> {
        let command = section_command(section)?;
        let mut words = Vec::new();
        for (key, value) in self.0.get(section).into_iter().flatten() {
            words.extend(
                flags(setting(&command, key)?, value)
                    .with_context(|| format!("{section}.{key}"))?,
            );
        }
        Ok(words)
    }
}

fn daemon(section: &str) -> Command {
    crate::Args::command()
        .find_subcommand(section)
        .expect("each section is a command")
        .clone()
}

fn section_command(section: &str) -> Result<Command> {
    ensure!(
        SECTIONS.contains(&section),
        "unknown section {section:?}: expected one of {}",
        SECTIONS.join(", ")
    );
    Ok(daemon(section))
}

pub(crate) fn flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| is_named(arg, name))
}

fn is_named(arg: &Arg, name: &str) -> bool {
    arg.get_long() == Some(name)
        || arg
            .get_all_aliases()
            .is_some_and(|aliases| aliases.contains(&name))
}

fn setting<'a>(command: &'a Command, key: &str) -> Result<&'a Arg> {
    let section = command.get_name();
    let found = flag(command, key).filter(|_| key != "config");
    found.with_context(|| {
        format!(
            "unknown setting {section}.{key}: the keys are the flags in `skep {section} --help`"
        )
    })
}

/// Converts one key to flags. A list repeats the flag; a map repeats it with `KEY=VALUE`.
fn flags(arg: &Arg, value: &Value) -> Result<Vec<String>> {
    let flag = format!("--{}", arg.get_long().unwrap_or_default());
    if !arg.get_action().takes_values() {
        return Ok(Vec::from_iter(
            value
                .as_bool()
                .context("must be true or false")?
                .then_some(flag),
        ));
    }
    let mut values: Vec<String> = match value {
        Value::Array(items) => items.iter().map(scalar).collect::<Result<_>>()?,
        Value::Object(pairs) => pairs
            .iter()
            .map(|(key, value)| Ok(format!("{key}={}", scalar(value)?)))
            .collect::<Result<_>>()?,
        one => vec![scalar(one)?],
    };
    if values.len() > 1 && !matches!(arg.get_action(), ArgAction::Append) {
        let splits_itself = arg
            .get_value_names()
            .into_iter()
            .flatten()
            .any(|name| name.ends_with(",…"));
        ensure!(splits_itself, "must be one value, not {}", values.len());
        values = vec![values.join(",")];
    }
    Ok(values
        .iter()
        .map(|value| format!("{flag}={value}"))
        .collect())
}

fn scalar(value: &Value) -> Result<String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Null => bail!("has no value: set one, or remove the key"),
        Value::Array(_) | Value::Object(_) => {
            bail!("must be a value, a list of values, or a map of values")
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn keys_become_flags() {
        let text = "node:\n  xdp: off\n  keep: true\n  memory-qos: false\n  serve-dns: false\n  max-pods: 9\n  \
                    images: [a, b]\n  node-labels: {rack: 1}\nserver:\n  without: [dns, dashboard]\nup:\n";
        let config = Config::decode(text).unwrap();
        let node = "--xdp=off --keep --serve-dns=false --max-pods=9 --image=a --image=b --node-labels=rack=1";
        assert_eq!(config.words("node").unwrap().join(" "), node);
        assert_eq!(config.words("server").unwrap(), ["--without=dns,dashboard"]);
        assert_eq!(Config::decode(&config.encode().unwrap()).unwrap(), config);
        assert_eq!(
            Config::decode("node: {link: eth0}")
                .unwrap()
                .words("node")
                .unwrap(),
            ["--interface=eth0"]
        );
        assert_eq!(Config::decode("# nothing\n").unwrap(), Config::default());
    }

    #[test]
    fn errors_name_the_key() {
        for (text, expected) in [
            ("nodes: {}", "unknown section \"nodes\""),
            ("node: {max_pods: 1}", "unknown setting node.max_pods"),
            ("node: {config: a}", "unknown setting node.config"),
            ("node: {keep: yes}", "node.keep: must be true or false"),
            (
                "node: {max-pods: [1, 2]}",
                "node.max-pods: must be one value",
            ),
            ("node: {name: }", "node.name: has no value"),
            (
                "node: {interface: [[a]]}",
                "node.interface: must be a value",
            ),
            (
                "node: {server: a, max-pods: many}",
                "node: invalid value 'many' for '--max-pods <COUNT>'",
            ),
            (
                "node: {}",
                "node: the following required arguments were not provided: --server",
            ),
        ] {
            let parsed = Config::decode(text)
                .and_then(|config| config.parse::<crate::node::Args>("node", &[]));
            let error = crate::describe(&parsed.err().unwrap());
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    #[test]
    fn flags_take_precedence_under_any_of_their_names() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "node: {server: [a, b], max-pods: 9, name: n}\nserver: {name: s}",
        )
        .unwrap();
        let path = file.path().display();
        for config in [format!("--config {path}"), format!("--config={path}")] {
            let given = format!("{config} --join c --max-pods=5");
            let words = expand(
                format!("skep node {given}")
                    .split(' ')
                    .map(OsString::from)
                    .collect(),
            )
            .unwrap();
            assert_eq!(
                words.join(" ".as_ref()),
                *format!("skep node --name=n {given}")
            );
        }
    }
}
