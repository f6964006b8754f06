//! `skep manual`: renders the `--help` texts as a chapter of the book, and as man pages.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Arg, Command, CommandFactory as _};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Write a man page for each command into this directory.
    #[arg(long, value_name = "DIR")]
    man: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    match &args.man {
        Some(dir) => clap_mangen::generate_to(crate::Args::command(), dir)
            .with_context(|| format!("write man pages to {}", dir.display()))?,
        None => print!("{}", markdown()),
    }
    Ok(ExitCode::SUCCESS)
}

fn markdown() -> String {
    let mut text = "# Commands and flags\n\n<!-- `./x docs` writes this file. Change the texts in \
                    cli/src. -->\n\nSubcommands inherit the flags that are marked with a star.\n"
        .to_owned();
    for command in shown(&crate::Args::command()) {
        section(&mut text, command, "skep");
    }
    text
}

fn shown(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
}

fn section(text: &mut String, command: &Command, parent: &str) {
    let name = format!("{parent} {}", command.get_name());
    let about = command
        .get_long_about()
        .or(command.get_about())
        .map(ToString::to_string)
        .unwrap_or_default();
    let _ = write!(
        text,
        "\n{} {name}\n\n{}\n",
        if parent == "skep" { "##" } else { "###" },
        escape(&about)
    );
    let rows: String = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set())
        .map(row)
        .collect();
    if !rows.is_empty() {
        let _ = write!(
            text,
            "\n| Argument | Default | Description |\n|---|---|---|\n{rows}"
        );
    }
    if let Some(examples) = command.get_after_help() {
        let _ = write!(text, "\n```text\n{examples}\n```\n");
    }
    for below in shown(command) {
        section(text, below, &name);
    }
}

fn row(arg: &Arg) -> String {
    let takes_values = arg.get_action().takes_values();
    let mut words: Vec<String> = arg
        .get_short()
        .map(|short| format!("-{short},"))
        .into_iter()
        .collect();
    words.extend(arg.get_long().map(|long| format!("--{long}")));
    words.extend(
        arg.get_value_names()
            .into_iter()
            .flatten()
            .filter(|_| takes_values)
            .map(ToString::to_string),
    );
    let defaults: Vec<String> = arg
        .get_default_values()
        .iter()
        .map(|value| format!("`{}`", value.display()))
        .collect();
    let help = arg
        .get_long_help()
        .or(arg.get_help())
        .map(ToString::to_string)
        .unwrap_or_default();
    let mut what = escape(&help).replace('\n', " ");
    let choices: Vec<String> = arg
        .get_possible_values()
        .iter()
        .map(|one| format!("`{}`", one.get_name()))
        .collect();
    if takes_values && !choices.is_empty() {
        let _ = write!(what, " ({})", choices.join(", "));
    }
    if let Some(name) = arg.get_env() {
        let _ = write!(what, " (or `${}`)", name.display());
    }
    let star = if arg.is_global_set() { "\\*" } else { "" };
    let cells = [
        format!("`{}`{star}", words.join(" ")),
        defaults.join(", "),
        what,
    ];
    format!(
        "| {} |\n",
        cells.map(|cell| cell.replace('|', "\\|")).join(" | ")
    )
}

fn escape(text: &str) -> String {
    text.replace('<', "&lt;")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_chapter_is_up_to_date() {
        assert!(
            markdown() == include_str!("../../docs/reference/commands.md"),
            "docs/reference/commands.md is out of date: run ./x docs"
        );
    }

    /// The pages at or below a path, except decision records.
    fn pages(path: PathBuf) -> Vec<PathBuf> {
        if path.is_dir() && !path.ends_with("adr") {
            return path
                .read_dir()
                .unwrap()
                .flat_map(|entry| pages(entry.unwrap().path()))
                .collect();
        }
        if path.extension() == Some("md".as_ref()) {
            vec![path]
        } else {
            Vec::new()
        }
    }

    /// Returns the first word of a command line that is not a known subcommand or flag.
    fn unknown<'a>(mut command: &Command, words: impl Iterator<Item = &'a str>) -> Option<&'a str> {
        let mut is_after_flag = false;
        for word in words.take_while(|word| !["|", "&&", "#", ">", "--"].contains(word)) {
            let word = word.trim_end_matches([')', '"', '\'', ';']);
            if let Some(flag) = word.strip_prefix("--") {
                if crate::config::flag(command, flag.split('=').next().unwrap()).is_none() {
                    return Some(word);
                }
            } else if let Some(below) = command.find_subcommand(word) {
                command = below;
            } else if command.is_subcommand_required_set()
                && !is_after_flag
                && word.starts_with(char::is_lowercase)
            {
                return Some(word);
            }
            is_after_flag = word.starts_with('-');
        }
        None
    }

    #[test]
    fn the_documents_use_only_commands_and_flags_that_exist() {
        let mut command = crate::Args::command();
        command.build();
        assert_eq!(
            unknown(&command, "net servise list".split(' ')),
            Some("servise")
        );
        assert_eq!(
            unknown(&command, "install node --yes --no-node".split(' ')),
            Some("--no-node")
        );
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let mut count = 0;
        for path in pages(root.join("docs"))
            .into_iter()
            .chain([root.join("README.md")])
        {
            let text = std::fs::read_to_string(&path).unwrap().replace("\\\n", " ");
            let blocks = text
                .split("```sh\n")
                .skip(1)
                .filter_map(|rest| rest.split("```").next());
            for line in blocks
                .flat_map(str::lines)
                .filter_map(|line| line.split(" #").next())
            {
                // Helm's release is also called skep.
                let words = line.split_whitespace().take_while(|word| *word != "helm");
                let mut words = words.skip_while(|word| *word != "skep");
                count += usize::from(words.next().is_some());
                let binary = if line.contains("kubectl skep ") {
                    command.find_subcommand("net").unwrap()
                } else {
                    &command
                };
                assert_eq!(unknown(binary, words), None, "{}: {line}", path.display());
            }
        }
        assert!(count > 50, "only {count} commands were found");
    }
}
