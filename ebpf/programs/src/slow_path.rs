//! Work that few packets need, kept out of the pipeline's hot path.

pub mod answer;
pub mod fragment;
pub mod split;
pub mod wait;
