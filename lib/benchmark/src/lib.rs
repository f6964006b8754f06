//! What every benchmark of Skep uses: the schema of its results, the order of its turns, a journal
//! from which an interrupted run continues, and statistics.
//!
//! [`Results`] is a whole run. It consists of [`Row`]s, one for each figure, with a sample for each
//! turn. A [`World`] is what is measured at once, at one set of [`Settings`]: its subjects take
//! [`Turns`], so that all of them meet the same machine. Ratios are therefore taken round by round.
//!
//! Nothing here starts threads or measures anything itself.

#![forbid(unsafe_code)]
#![allow(clippy::arithmetic_side_effects, clippy::disallowed_methods, reason = "no duration comes from an object")]

mod aim;
mod axis;
mod compare;
mod draw;
mod host;
mod journal;
mod noise;
mod pairs;
mod picture;
mod plot;
mod progress;
mod quantity;
mod report;
mod results;
mod row;
mod summary;
mod table;
mod turns;
mod unit;
mod world;

pub use aim::Aim;
pub use compare::{CompareError, Comparison, Difference, Verdict, compare};
pub use host::Host;
pub use journal::{Journal, JournalError};
pub use noise::Noise;
pub use plot::{Plot, PlotKind};
pub use progress::Progress;
pub use report::{ReportError, write_report};
pub use results::{Results, ResultsError, SCHEMA};
pub use row::{Row, Settings, Skipped, settings};
pub use summary::Summary;
pub use table::table;
pub use turns::{Turn, Turns};
pub use unit::Unit;
pub use world::World;
