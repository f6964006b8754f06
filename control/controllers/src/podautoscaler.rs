//! HorizontalPodAutoscalers: the number of replicas follows metrics. The algorithm is that of
//! kube-controller-manager, with its defaults.

mod behavior;
mod metrics;
mod plan;
mod replicas;
mod run;
mod sample;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub(crate) use run::run;
