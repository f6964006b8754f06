//! `kubectl skep`: kubectl runs this binary through links with the names that it looks for.

use std::ffi::OsString;
use std::path::Path;

use clap::CommandFactory as _;

use crate::completion;

/// The executables of the plugin, and of its completion.
pub(crate) const LINKS: [&str; 2] = ["kubectl-skep", "kubectl_complete-skep"];

/// Turns a plugin's command line into one of `skep`. In a plugin, `net` is optional.
pub(crate) fn expand(mut words: Vec<OsString>) -> Vec<OsString> {
    let called_as = words
        .first()
        .and_then(|path| Path::new(path).file_name())
        .unwrap_or_default();
    let [is_plugin, is_completion] = LINKS.map(|link| called_as == link);
    if !is_plugin && !is_completion {
        return words;
    }
    let skep = crate::Args::command();
    let first = words.get(1).cloned().unwrap_or_default();
    let is_of_net = skep
        .find_subcommand("net")
        .is_some_and(|net| net.find_subcommand(&first).is_some());
    let adds_net = is_of_net || (skep.find_subcommand(&first).is_none() && first != "--version");
    let start = [
        Some("kubectl skep"),
        is_completion.then_some(completion::VERB),
        adds_net.then_some("net"),
    ];
    words.splice(..1, start.into_iter().flatten().map(OsString::from));
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn net_is_optional_only_in_the_plugin() {
        for (given, expected) in [
            ("skep status", "skep status"),
            ("/bin/kubectl-skep status", "kubectl skep net status"),
            ("kubectl-skep net status", "kubectl skep net status"),
            ("kubectl-skep -n a drops", "kubectl skep net -n a drops"),
            ("kubectl-skep logs", "kubectl skep logs"),
            ("kubectl_complete-skep ex", "kubectl skep __complete net ex"),
        ] {
            assert_eq!(
                expand(given.split(' ').map(OsString::from).collect())
                    .join(std::ffi::OsStr::new(" ")),
                expected
            );
        }
    }
}
