//! The scheduling and binding cycles, and the plugin framework.
//!
//! [`plan`] chooses a node: a pure function of a [`Snapshot`], a pod, and the state that the
//! plugins observed for it. [`run`] is the loop around it. A [`Config`] selects the [`Plugin`]s of
//! each [`Profile`]. [`explain_pod`] reports their verdicts on each node.
//!
//! Invariants: only one scheduling cycle runs at a time, so two pods never get the same resources.
//! An assumed pod uses its node's resources in the snapshot until the API server confirms or
//! rejects the binding. Binding cycles run in parallel. The snapshot and the queue are behind one
//! lock, which is never held across an await.
//!
//! Tasks: the loop, and one for each binding cycle and each failure report; concurrent writes are
//! bounded. Queues: the scheduling queue holds each pending pod once.

#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::arithmetic_side_effects))]

mod affinity_term;
mod config;
mod csi;
mod explain;
mod extender;
mod framework;
mod handle;
mod limits;
mod node_info;
mod plan;
mod plugins;
mod pod_info;
mod preemption;
mod profile;
mod queue;
mod resources;
mod run;
mod selector;
mod snapshot;
#[cfg(test)]
mod testing;
mod volume_binder;
mod volume_index;
mod volumes;

pub use config::{Config, ConfigError};
pub use explain::{Explanation, NodeExplanation, Preemption, explain, explain_pod};
pub use framework::{
    Attempt, ClusterEvent, Cycle, CycleState, EventKind, NodeFilter, NodeScore, Plugin,
    PostFilterResult, PreFilterResult, Refusal, SCORE_MAX, Verdict, filter_by, scale_to_highest,
};
pub use handle::Handle;
pub use node_info::NodeInfo;
pub use plan::{FitError, Hints, ScheduleResult, plan};
pub use plugins::default_plugins;
pub use pod_info::{PodInfo, PodResources};
pub use preemption::{Budgets, Candidate, NoPreemption, plan_preemption};
pub use profile::{Args, Made, Make, Point, Profile, Registration};
pub use resources::Resources;
pub use run::{Options, run};
pub use snapshot::Snapshot;
pub use tokio_util::sync::CancellationToken;
pub use volume_index::VolumeIndex;
