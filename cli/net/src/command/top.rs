//! `skep net top` and `skep net map browse`: one terminal interface, with different first screens.
//!
//! A thread reads the keys into a channel. They are handled while a node is being asked, so a slow
//! node never blocks them.

mod draw;
mod feed;
mod load;
mod state;

use std::io::{IsTerminal as _, stdout};
use std::mem::ManuallyDrop;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use futures::{Stream, StreamExt as _};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event;
use ratatui::crossterm::event::{Event, KeyCode, KeyModifiers};
use tokio::sync::mpsc;

use self::feed::feed;
use self::state::{By, State, Topic, View};
use crate::query::context::Context;
use crate::query::object::Kind;

/// Arguments of `skep net top`.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  skep net top --cluster\n  skep net top --by connection -n shop"
)]
pub(crate) struct TopArgs {
    /// The rows of the first screen.
    #[arg(long, value_enum, default_value = "service")]
    by: By,
}

/// Arguments of `skep net map browse`.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  skep net map browse svc/web\n  skep net map browse CONNTRACK --node worker-2"
)]
pub(crate) struct BrowseArgs {
    /// The Service to start at, or a map's name in capitals [default: the list of Services].
    target: Option<String>,
}

/// Restores the terminal on drop. ratatui's own drop would panic after a hangup.
struct Terminal(ManuallyDrop<DefaultTerminal>);

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = (self.0.show_cursor(), ratatui::try_restore());
    }
}

/// Shows the load until the user quits.
///
/// # Errors
/// There is no terminal, or no node answers the first request.
pub(crate) async fn run(cx: &Context, args: &TopArgs) -> Result<ExitCode> {
    ensure!(
        stdout().is_terminal() && cx.out.allows_notes(),
        "top requires a terminal, and has no -o or -w: use `skep net traffic` or `skep net service stats` instead"
    );
    show(
        cx,
        View {
            topic: Topic::Load(args.by),
            ..View::default()
        },
    )
    .await
}

/// Shows the maps until the user quits.
///
/// # Errors
/// There is no terminal, or the first request fails.
pub(crate) async fn browse(cx: &Context, args: &BrowseArgs) -> Result<ExitCode> {
    ensure!(
        stdout().is_terminal() && cx.out.allows_notes(),
        "the map browser requires a terminal, and has no -o or -w: use `skep net map get` instead"
    );
    let Some(target) = args.target.as_deref() else {
        return show(cx, View::default()).await;
    };

    let (map, service) = match cx.object(target) {
        Some(object) => {
            ensure!(
                matches!(object.kind, Kind::Service),
                "{target} is not a Service: pass svc/NAME or a map's name"
            );
            ("SVC", format!("{}{}", object.full_name(), object.suffix))
        }
        None if target.starts_with(char::is_uppercase) => {
            (target, cx.out.filter().service.clone().unwrap_or_default())
        }
        None => ("SVC", cx.qualify(target)),
    };

    show(
        cx,
        View {
            topic: Topic::Map(map.to_owned()),
            service,
            ..View::default()
        },
    )
    .await
}

async fn show(cx: &Context, mut view: View) -> Result<ExitCode> {
    let mut sources = cx.sources().await?;
    sources
        .iter_mut()
        .filter(|(name, _)| name.is_empty())
        .for_each(|(name, _)| name.push_str("the node"));
    let mut state = State::new(
        view.clone(),
        sources.iter().map(|(name, _)| name.clone()).collect(),
    );
    let mut sheets = feed(cx, &sources, view.clone());

    // Query before switching screens, so that an error stays readable.
    state
        .screen
        .show(sheets.next().await.transpose()?.unwrap_or_default());

    let mut signals = signals().context("handle signals")?;
    let mut terminal = Terminal(ManuallyDrop::new(
        ratatui::try_init().context("set up the terminal")?,
    ));
    let (sender, mut events) = mpsc::channel(16);
    std::thread::spawn(move || while sender.blocking_send(event::read()).is_ok() {});

    loop {
        if events.is_empty() {
            terminal
                .0
                .draw(|frame| draw::draw(frame, &mut state))
                .context("draw")?;
        }
        tokio::select! {
            biased;
            Some(code) = signals.next() => return Ok(code),
            Some(event) = events.recv() => {
                if !handle(&mut state, &event.context("read a key")?) {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            Some(sheet) = sheets.next() => match sheet {
                Ok(sheet) => state.screen.show(sheet),
                Err(error) => state.screen.sheet.warning = crate::describe(&error),
            },
        }
        if view != state.screen.view {
            view = state.screen.view.clone();
            sheets = feed(cx, &sources, view.clone());
        }
    }
}

/// The exit code for each signal that would otherwise leave the terminal in raw mode.
#[cfg(unix)]
fn signals() -> std::io::Result<impl Stream<Item = ExitCode>> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut signals = futures::stream::SelectAll::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
        SignalKind::quit(),
    ] {
        let mut signal = signal(kind)?;
        let code = ExitCode::from(128 + kind.as_raw_value() as u8);
        signals
            .push(futures::stream::poll_fn(move |task| signal.poll_recv(task)).map(move |()| code));
    }
    Ok(signals)
}

/// In raw mode, Windows delivers Ctrl-C as a key.
#[cfg(not(unix))]
fn signals() -> std::io::Result<impl Stream<Item = ExitCode>> {
    Ok(futures::stream::empty())
}

/// Returns `false` to quit.
fn handle(state: &mut State, event: &Event) -> bool {
    match event {
        // Windows reports these too.
        Event::Key(key) if key.is_release() => true,
        Event::Key(key) if key.modifiers.contains(KeyModifiers::CONTROL) => {
            key.code != KeyCode::Char('c')
        }
        // A terminal sends Alt as Esc, so this is also a key that closely follows Esc.
        Event::Key(key) if key.modifiers.contains(KeyModifiers::ALT) => {
            state.press(KeyCode::Esc) && state.press(key.code)
        }
        Event::Key(key) => state.press(key.code),
        _ => true,
    }
}
