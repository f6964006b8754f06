//! Rare work, out of the pipeline's line.

pub mod answer;
pub mod fragment;
pub mod split;
pub mod wait;
