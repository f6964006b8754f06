//! The scripts for shells. Most ask `skep __complete`.

use clap::CommandFactory as _;
use clap_complete::Shell;

pub(crate) fn print_script(shell: Shell) {
    match shell {
        Shell::Bash => print!("{}", include_str!("completion/skep.bash")),
        Shell::Fish => print!("{}", include_str!("completion/skep.fish")),
        Shell::Zsh => print!("{}", include_str!("completion/skep.zsh")),
        _ => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut crate::Args::command(), "skep", &mut script);
            print!("{}", String::from_utf8_lossy(&script));
        }
    }
}
