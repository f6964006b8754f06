//! `kubectl skep`: kubectl finds a plugin, and its completion, by the name of an executable.

use std::ffi::OsString;
use std::path::Path;

use clap::Command;

use crate::completion;

/// The executables of the plugin, and of its completion.
pub const LINKS: [&str; 2] = ["kubectl-skep", "kubectl_complete-skep"];

/// The role in which kubectl has started this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// It runs a command.
    Plugin,
    /// It prints the candidates for the last argument.
    Completion,
}

impl Link {
    /// `None` if the first word of a command line is none of the [`LINKS`].
    pub fn of(words: &[OsString]) -> Option<Self> {
        // On Windows, the name has an extension.
        let called_as = Path::new(words.first()?).file_stem()?;
        let mut links = LINKS.into_iter().zip([Self::Plugin, Self::Completion]);
        links.find_map(|(name, link)| (called_as == name).then_some(link))
    }

    /// Turns a plugin's command line into one of `skep`. In a plugin, `net` is optional.
    pub fn expand(self, skep: &Command, words: Vec<OsString>) -> Vec<OsString> {
        let first = words.get(1).cloned().unwrap_or_default();
        let is_of_net = skep
            .find_subcommand("net")
            .is_some_and(|net| net.find_subcommand(&first).is_some());
        let adds_net =
            is_of_net || (skep.find_subcommand(&first).is_none() && first != "--version");
        let start = [
            Some("kubectl skep"),
            (self == Self::Completion).then_some(completion::VERB),
            adds_net.then_some("net"),
        ];
        let start = start.into_iter().flatten().map(OsString::from);
        start.chain(words.into_iter().skip(1)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn net_is_optional_only_in_the_plugin() {
        let net = Command::new("net").subcommand(Command::new("status"));
        let skep =
            Command::new("skep").subcommands([net, Command::new("status"), Command::new("logs")]);
        for (given, expected) in [
            ("skep status", "skep status"),
            ("/bin/kubectl-skep status", "kubectl skep net status"),
            ("kubectl-skep.exe net status", "kubectl skep net status"),
            ("kubectl-skep -n a drops", "kubectl skep net -n a drops"),
            ("kubectl-skep logs", "kubectl skep logs"),
            ("kubectl_complete-skep ex", "kubectl skep __complete net ex"),
        ] {
            let mut words = Vec::from_iter(given.split(' ').map(OsString::from));
            if let Some(link) = Link::of(&words) {
                words = link.expand(&skep, words);
            }
            assert_eq!(words.join(std::ffi::OsStr::new(" ")), expected);
        }
    }
}
