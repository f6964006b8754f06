//! HorizontalPodAutoscalers: scales workloads by metrics. The algorithm and the defaults are those
//! of upstream's `pkg/controller/podautoscaler`.

mod behavior;
mod metrics;
mod plan;
mod replicas;
mod run;
mod sample;
#[cfg(test)]
mod tests;

pub(crate) use run::run;
