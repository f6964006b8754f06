//! What a command will change. People see the same steps that are then carried out.

use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

/// Whether a plan is carried out.
#[derive(clap::Args)]
pub(super) struct Consent {
    /// Do not ask before changing this machine.
    #[arg(long, short, global = true)]
    yes: bool,
    /// Only check this machine, and show what would be done.
    #[arg(long, global = true, conflicts_with = "yes")]
    dry_run: bool,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    steps: Vec<(String, Box<dyn FnOnce() -> Result<()> + 'a>)>,
}

impl<'a> Plan<'a> {
    pub(super) fn add(&mut self, what: impl Into<String>, action: impl FnOnce() -> Result<()> + 'a) {
        self.steps.push((what.into(), Box::new(action)));
    }

    /// Adds a step that waits for others.
    pub(super) fn add_async(&mut self, what: impl Into<String>, action: impl Future<Output = Result<()>> + 'a) {
        self.add(what, || crate::settings::block_on(action));
    }

    /// Shows the steps, and returns whether they shall be carried out.
    pub(super) fn propose(&self, consent: &Consent) -> Result<bool> {
        println!("Plan:");
        for (index, (what, _)) in self.steps.iter().enumerate() {
            println!("  {}. {what}", index + 1);
        }
        if consent.yes || consent.dry_run {
            return Ok(consent.yes);
        }
        ensure!(std::io::stdin().is_terminal(), "there is no terminal to ask at: add --yes");
        print!("Go on? [y/N] ");
        std::io::stdout().flush()?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "nothing was changed");
        Ok(true)
    }

    /// Carries out the steps, up to the first that fails.
    pub(super) fn apply(self) -> Result<()> {
        for (what, action) in self.steps {
            let began = Instant::now();
            action().with_context(|| what.clone())?;
            // The steps go on if the terminal is gone.
            let _ = writeln!(std::io::stdout(), "done in {:4.1} s: {what}", began.elapsed().as_secs_f32());
        }
        Ok(())
    }
}
