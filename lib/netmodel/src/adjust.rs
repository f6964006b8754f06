//! One node's adjustments to a service's backends: it ejects those that fail, and lowers the
//! weights of new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::Tiers;
use crate::edit::{Edit, differences};
use crate::slice::ClusterId;
use crate::spec::{Backend, BackendState, Ejection, ServiceSpec};

/// A new backend's weight rises in this many equal steps.
const SLOW_START_STEPS: u32 = 10;

/// A linked cluster that answers again gets its share back in this many equal steps.
pub const RECOVERY_STEPS: u32 = 10;

/// The linked clusters that do not get their whole share, each with the steps that it has
/// recovered. With 0, it is unreachable.
pub type Outages = BTreeMap<ClusterId, u32>;

/// The adjustments of one service port. Times are durations since any fixed instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Adjustments {
    /// The failed backends, the earliest first.
    failed: Vec<(SocketAddr, Ejection)>,
    /// When each backend in slow start became active.
    starting: BTreeMap<SocketAddr, Duration>,
    outages: Outages,
    /// When the next weight rises.
    due: Option<Duration>,
    /// As of the last spec for the kernel.
    applied: Overlay,
}

/// Adjustments at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Overlay {
    /// The earliest first.
    pub(crate) failed: Vec<(SocketAddr, Ejection)>,
    /// The step of each backend in slow start, from 1.
    steps: BTreeMap<SocketAddr, u32>,
    pub(crate) outages: Outages,
}

impl Adjustments {
    /// Whether [`Adjustments::apply`] changes nothing.
    pub fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.starting.is_empty() && self.outages.is_empty()
    }

    /// Whether a weight has risen since the last [`Adjustments::apply`].
    pub fn is_due(&self, now: Duration) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// A backend's recorded failure.
    pub fn failure(&self, backend: SocketAddr) -> Option<Ejection> {
        self.failed
            .iter()
            .find(|(failed, _)| *failed == backend)
            .map(|(_, reason)| *reason)
    }

    /// Follows a change of the spec. Backends that become active begin their slow start.
    pub fn follow(&mut self, former: &ServiceSpec, spec: &ServiceSpec, now: Duration) {
        // Most Services have nothing to follow, and skip building the two sets.
        if self.is_empty() && spec.options.slow_start_s == 0 {
            return;
        }

        let [before, after] = [former, spec].map(|spec| {
            spec.healthy()
                .iter()
                .map(Backend::end)
                .collect::<BTreeSet<_>>()
        });
        self.failed
            .retain(|(backend, _)| after.contains(backend) && !spec.options.keeps_outliers);
        self.starting.retain(|backend, _| after.contains(backend));
        self.starting
            .extend(after.difference(&before).map(|backend| (*backend, now)));
    }

    /// As [`Adjustments::follow`], but looks only at the backends that change.
    pub fn follow_edit(&mut self, edit: &Edit, now: Duration) {
        let healthy = [&edit.removed, &edit.added].map(|all| {
            BTreeSet::from_iter(
                all.iter()
                    .filter(|it| it.state <= BackendState::Standby)
                    .map(Backend::end),
            )
        });

        let [gone, new] = differences(&healthy);
        self.failed
            .retain(|(backend, _)| gone.binary_search(backend).is_err());
        self.starting
            .retain(|backend, _| gone.binary_search(backend).is_err());
        self.starting
            .extend(new.into_iter().map(|backend| (backend, now)));
    }

    /// Takes the outages of the clusters in which a spec has backends.
    pub fn set_outages(&mut self, spec: &ServiceSpec, all: &Outages) {
        let own = all.iter().filter(|(it, _)| spec.has_cluster(**it));
        self.outages = own.map(|(cluster, steps)| (*cluster, *steps)).collect();
    }

    /// Ends all ejections and slow starts.
    pub fn clear(&mut self) {
        self.failed.clear();
        self.starting.clear();
    }

    /// Records that an active backend has failed, or with `None` that it has recovered. It then
    /// begins a slow start.
    pub fn set_failure(&mut self, backend: SocketAddr, failure: Option<Ejection>, now: Duration) {
        let at = self
            .failed
            .iter()
            .position(|(failed, _)| *failed == backend);
        match (at.and_then(|at| self.failed.get_mut(at)), failure) {
            (Some((_, current)), Some(reason)) => *current = reason,
            (None, Some(reason)) => self.failed.push((backend, reason)),
            (Some(_), None) => {
                self.failed.retain(|(failed, _)| *failed != backend);
                self.starting.insert(backend, now);
            }
            (None, None) => {}
        }
    }

    /// The spec for the kernel. Without a backup, at most half of the backends are ejected: those
    /// that failed first. Slow starts that have ended are forgotten.
    pub fn apply(&mut self, spec: &ServiceSpec, now: Duration) -> ServiceSpec {
        self.advance(spec, now);
        let mut backends = match &spec.tiers {
            Some(tiers) => tiers.backends(&self.applied),
            None => self.applied.adjust(spec, spec.backends.iter()),
        };
        backends.sort_unstable();
        ServiceSpec {
            backends,
            ..spec.clone()
        }
    }

    /// As [`Adjustments::apply`] for `edit.next`, but looks only at the backends that change or are
    /// adjusted. Returns the edit of `written`, which is the last result for `edit.former`.
    pub fn apply_edit(&mut self, edit: &Edit, written: &Arc<ServiceSpec>, now: Duration) -> Edit {
        let former = self.advance(&edit.next, now);
        // Nothing is or was adjusted, so the model's edit applies as it is.
        if self.is_empty() && Arc::ptr_eq(written, &edit.former) {
            return edit.clone();
        }

        let ends: BTreeSet<_> = edit
            .ends()
            .chain(former.ends())
            .chain(self.applied.ends())
            .collect();
        let versions = match (&edit.former.tiers, &edit.next.tiers) {
            (Some(before), Some(after)) => {
                Tiers::compare([(before, &former), (after, &self.applied)], ends)
            }
            _ => [(&edit.former, &former), (&edit.next, &self.applied)].map(|(spec, overlay)| {
                let backends = ends.iter().filter_map(|end| spec.backend(*end));
                BTreeSet::from_iter(overlay.adjust(spec, backends))
            }),
        };
        let changed = differences(&versions);

        let adjusted = Edit::new(written, changed, edit.next.tiers.clone());
        // The last adjustment has ended. With the model's own `Arc`, the next edit takes the
        // shortcut above.
        if self.is_empty() {
            Edit {
                next: Arc::clone(&edit.next),
                ..adjusted
            }
        } else {
            adjusted
        }
    }

    /// Brings the overlay up to date, and returns the former one.
    fn advance(&mut self, spec: &ServiceSpec, now: Duration) -> Overlay {
        let step = Duration::from_millis(
            u64::from(spec.options.slow_start_s) * 1_000 / u64::from(SLOW_START_STEPS),
        );
        // `None` once the slow start is over, and if the Service has none.
        let steps = |since: &Duration| {
            let passed = now
                .saturating_sub(*since)
                .as_millis()
                .checked_div(step.as_millis())?;
            u32::try_from(passed + 1)
                .ok()
                .filter(|steps| *steps <= SLOW_START_STEPS)
        };

        self.starting.retain(|_, since| steps(since).is_some());
        self.due = self
            .starting
            .values()
            .filter_map(|since| since.checked_add(step.checked_mul(steps(since)?)?))
            .min();
        let steps = self
            .starting
            .iter()
            .filter_map(|(backend, since)| Some((*backend, steps(since)?)))
            .collect();
        std::mem::replace(
            &mut self.applied,
            Overlay {
                failed: self.failed.clone(),
                steps,
                outages: self.outages.clone(),
            },
        )
    }
}

impl Overlay {
    /// The backends that it may change.
    pub(crate) fn ends(&self) -> impl Iterator<Item = SocketAddr> {
        self.failed
            .iter()
            .map(|(backend, _)| backend)
            .chain(self.steps.keys())
            .copied()
    }

    /// A backend's weight, which is lower during its slow start.
    pub(crate) fn weight(&self, backend: &Backend) -> u16 {
        let steps = self
            .steps
            .get(&backend.end())
            .copied()
            .unwrap_or(SLOW_START_STEPS);
        // Rounds up, because a weight is at least 1.
        (u32::from(backend.weight) * steps).div_ceil(SLOW_START_STEPS) as u16
    }

    /// Adjusts some backends of a spec without tiers.
    fn adjust<'a>(
        &self,
        spec: &ServiceSpec,
        backends: impl Iterator<Item = &'a Backend>,
    ) -> Vec<Backend> {
        // If most backends fail, the cause is more likely on this node, so half of them stay.
        let ejected: BTreeMap<_, _> = self
            .failed
            .iter()
            .copied()
            .take(spec.healthy().len() / 2)
            .collect();
        let adjust = |backend: &Backend| match ejected.get(&backend.end()) {
            _ if backend.state != BackendState::Active => *backend,
            Some(reason) => Backend {
                state: BackendState::Ejected(*reason),
                ..*backend
            },
            None => Backend {
                weight: self.weight(backend),
                ..*backend
            },
        };
        backends.map(adjust).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ObjectName, Options, PortName, Protocol};

    fn end(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 80).into()
    }

    fn spec(hosts: &[u8], slow_start_s: u32) -> ServiceSpec {
        ServiceSpec {
            name: PortName {
                service: ObjectName::new("a", "web"),
                port: String::new(),
                external: false,
                v6: false,
            },
            protocol: Protocol::Tcp,
            frontends: Vec::new(),
            backends: hosts
                .iter()
                .map(|host| Backend::active(end(*host).ip(), 80))
                .collect(),
            affinity_timeout_s: 0,
            remote_only: false,
            tiers: None,
            sources: Vec::new(),
            options: Options {
                slow_start_s,
                ..Options::default()
            },
        }
    }

    /// The last byte of each active backend's address, and its weight.
    fn active(adjustments: &mut Adjustments, spec: &ServiceSpec, at_s: u64) -> Vec<(u8, u16)> {
        let host = |backend: &Backend| (1..9).find(|host| end(*host) == backend.end()).unwrap();
        let spec = adjustments.apply(spec, Duration::from_secs(at_s));
        spec.active()
            .map(|backend| (host(backend), backend.weight))
            .collect()
    }

    #[test]
    fn at_most_half_of_the_backends_are_ejected() {
        let mut adjustments = Adjustments::default();
        let five = spec(&[1, 2, 3, 4, 5], 0);
        for host in [5, 2, 1, 3, 4] {
            adjustments.set_failure(end(host), Some(Ejection::Refused), Duration::ZERO);
        }
        assert_eq!(
            active(&mut adjustments, &five, 0),
            [(1, 100), (3, 100), (4, 100)]
        );
        adjustments.set_failure(end(2), None, Duration::ZERO);
        assert_eq!(
            active(&mut adjustments, &five, 0),
            [(2, 100), (3, 100), (4, 100)]
        );
        let one = spec(&[5], 0);
        adjustments.follow(&five, &one, Duration::ZERO);
        assert_eq!(
            active(&mut adjustments, &one, 0),
            [(5, 100)],
            "the last backend stays"
        );
        adjustments.follow(&one, &spec(&[1], 0), Duration::ZERO);
        assert_eq!(
            active(&mut adjustments, &five, 0).len(),
            5,
            "a new pod may have a failed one's address"
        );
        assert!(adjustments.is_empty());
    }

    #[test]
    fn a_new_backends_weight_rises_in_steps() {
        let mut adjustments = Adjustments::default();
        let two = spec(&[1, 2], 30);
        adjustments.follow(&spec(&[1], 30), &two, Duration::from_secs(100));
        for (at_s, weight) in [
            (100, 10),
            (102, 10),
            (103, 20),
            (115, 60),
            (127, 100),
            (130, 100),
        ] {
            assert_eq!(
                active(&mut adjustments, &two, at_s),
                [(1, 100), (2, weight)],
                "at {at_s} s"
            );
            assert_eq!(
                adjustments.is_due(Duration::from_secs(at_s + 1)),
                at_s == 102
            );
        }
        assert!(adjustments.is_empty());
        for failure in [Some(Ejection::Unanswered), None] {
            adjustments.set_failure(end(1), failure, Duration::from_secs(200));
        }
        assert_eq!(
            active(&mut adjustments, &two, 200),
            [(1, 10), (2, 100)],
            "a recovered backend starts again"
        );
    }
}
