//! The library behind Skep's benchmarks: the results schema, the order of turns, a journal from
//! which an interrupted run resumes, and statistics.
//!
//! [`Results`] is a whole run. It has one [`Row`] per measurement, with a sample for each turn. A
//! [`World`] is everything measured at one set of [`Settings`]: its subjects take [`Turns`], so
//! that all of them see the same host conditions. Ratios are therefore taken round by round.
//!
//! Nothing here starts threads or measures anything itself.

#![forbid(unsafe_code)]
#![allow(
    clippy::arithmetic_side_effects,
    clippy::disallowed_methods,
    reason = "no duration comes from an object"
)]

mod axis;
mod compare;
mod draw;
mod host;
mod journal;
mod markdown;
mod noise;
mod overview;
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

pub use compare::{CompareError, Comparison, Difference, Verdict, compare};
pub use host::Host;
pub use journal::{Journal, JournalError};
pub use markdown::{Contest, contests, markdown};
pub use noise::Noise;
pub use overview::overview;
pub use plot::{Plot, PlotKind};
pub use progress::Progress;
pub use report::{ReportError, draw_plots, write_report};
pub use results::{Results, ResultsError, SCHEMA};
pub use row::{Row, Settings, Skipped, describe, settings};
pub use summary::Summary;
pub use table::{left_out, table};
pub use turns::{Turn, Turns};
pub use unit::Unit;
pub use world::World;
