//! The steps of a command. The user is shown exactly the steps that are then applied.

use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

/// Flags that decide whether a plan is applied.
#[derive(clap::Args)]
pub(super) struct Confirmation {
    /// Do not prompt for confirmation.
    #[arg(long, short, global = true)]
    yes: bool,
    /// Only run the checks and print the plan.
    #[arg(long, global = true, conflicts_with = "yes")]
    dry_run: bool,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    steps: Vec<(String, Box<dyn FnOnce() -> Result<()> + 'a>)>,
}

impl<'a> Plan<'a> {
    pub(super) fn add(
        &mut self,
        what: impl Into<String>,
        action: impl FnOnce() -> Result<()> + 'a,
    ) {
        self.steps.push((what.into(), Box::new(action)));
    }

    /// Adds an async step.
    pub(super) fn add_async(
        &mut self,
        what: impl Into<String>,
        action: impl Future<Output = Result<()>> + 'a,
    ) {
        self.add(what, || crate::settings::block_on(action));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Prints the steps, and returns whether to apply them.
    pub(super) fn propose(&self, confirmation: &Confirmation) -> Result<bool> {
        println!("Plan:");
        for (index, (what, _)) in self.steps.iter().enumerate() {
            println!("  {}. {what}", index + 1);
        }
        if confirmation.yes || confirmation.dry_run {
            return Ok(confirmation.yes);
        }
        ensure!(
            std::io::stdin().is_terminal(),
            "cannot prompt without a terminal: add --yes"
        );
        print!("Continue? [y/N] ");
        std::io::stdout().flush()?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        ensure!(
            matches!(answer.trim(), "y" | "Y" | "yes"),
            "nothing was changed"
        );
        Ok(true)
    }

    /// Applies the steps, and stops at the first failure.
    pub(super) fn apply(self) -> Result<()> {
        for (what, action) in self.steps {
            let began = Instant::now();
            action().with_context(|| what.clone())?;
            let what = what.lines().next().unwrap_or_default();
            // Continue even if the terminal is gone.
            let _ = writeln!(
                std::io::stdout(),
                "done in {:4.1} s: {what}",
                began.elapsed().as_secs_f32()
            );
        }
        Ok(())
    }
}
