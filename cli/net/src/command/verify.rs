//! `skep net verify`: compares the kernel's state with the desired state, and repairs it.

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use skep_inspect::v1;

use crate::query::context::Context;
use crate::table::ebpf;
use crate::transport::source::Source;

pub(crate) async fn run(cx: &Context, repair: bool, yes: bool) -> Result<ExitCode> {
    let can_repair = matches!(cx.chosen().await?, Some(Source::Daemon(_)));
    ensure!(
        !repair || can_repair,
        "repair requires the local daemon: run this command on the node"
    );
    let found = cx
        .collect::<v1::Difference>(async |source| source.get("verify", &[]).await)
        .await?;
    let _success = cx.show(&found, ebpf::differences)?;
    let mut differences = found.rows;
    if repair && !differences.is_empty() && (yes || confirm()?) {
        differences = cx.source().await?.repair().await?;
        let _success = cx.out.rows(&differences, ebpf::differences)?;
    }

    Ok(if differences.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prompts for confirmation on the terminal.
fn confirm() -> Result<bool> {
    let input = std::io::stdin();
    ensure!(
        input.is_terminal(),
        "cannot prompt without a terminal: add --yes to repair without confirmation"
    );
    eprint!("\nRepair these entries? [y/N] ");
    std::io::stderr().flush().context("write the prompt")?;
    let mut answer = String::new();
    input
        .lock()
        .read_line(&mut answer)
        .context("read the answer")?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
