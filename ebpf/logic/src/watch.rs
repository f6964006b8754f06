//! Event filters and the latency histogram.

use skep_abi::{FlowEvent, FlowVerdict, FlowWatch, LATENCY_BUCKETS};

/// Whether an event matches a watcher's filter.
#[inline(always)]
pub fn is_wanted(watch: &FlowWatch, event: &FlowEvent) -> bool {
    if !watch.verdicts.get().intersects(event.verdict) {
        return false;
    }

    let port = watch.port.to_ne();
    if port != 0 && port != event.dst_port.to_ne() && port != event.service_port.to_ne() {
        return false;
    }

    // A packet that was translated before it is dropped has no service. The reader tells by its
    // destination.
    let may_be_of_any = event.service == 0
        && event
            .verdict
            .intersects(FlowVerdict::DROPPED | FlowVerdict::AUDITED)
        && event.dst_port.to_ne() != 0;
    if watch.services[0] != 0 && !may_be_of_any && !has_service(watch, event.service) {
        return false;
    }

    let [first, second] = &watch.addrs;
    if first.is_none() && second.is_none() {
        return true;
    }
    // A socket may have no source address yet. Its network namespace identifies it then.
    let is_at = |addr| !event.src.is_none() && event.src == addr || event.dst == addr;
    is_at(*first)
        || (!second.is_none() && is_at(*second))
        || (event.netns != 0 && event.netns == watch.netns)
}

#[inline(always)]
fn has_service(watch: &FlowWatch, service: u32) -> bool {
    // Without branches, because the verifier would follow each of them.
    let mut different = u32::MAX;
    for watched in watch.services {
        different = different.min(watched ^ service);
    }
    service != 0 && different == 0
}

/// The bucket of a connection's latency.
#[inline(always)]
pub const fn latency_bucket(latency_us: u32) -> usize {
    if latency_us < 2 {
        return 0;
    }

    // Each power of two has two buckets, which the second highest bit tells apart.
    let octave = latency_us.ilog2();
    let upper_half = (latency_us >> (octave - 1)) & 1;
    let bucket = (2 * octave - 1 + upper_half) as usize;
    if bucket < LATENCY_BUCKETS {
        bucket
    } else {
        LATENCY_BUCKETS - 1
    }
}

#[cfg(test)]
mod tests {
    use skep_abi::{Be16, Ip, Ip4, latency_floor_us};

    use super::*;

    #[test]
    fn each_latency_is_in_its_bucket() {
        for latency in (0..5_000).chain([99_999, 1 << 20, 16_777_215, u32::MAX]) {
            let bucket = latency_bucket(latency);
            assert!(latency_floor_us(bucket) <= latency, "{latency}");
            assert!(
                bucket == LATENCY_BUCKETS - 1 || latency < latency_floor_us(bucket + 1),
                "{latency}"
            );
        }
        assert_eq!(
            [0, 1, 2, 3, 4, 5, 6].map(latency_floor_us),
            [0, 2, 3, 4, 6, 8, 12]
        );
    }

    #[test]
    fn a_watcher_gets_what_it_asked_for() {
        let ip = |last| Ip::from_v4(Ip4([10, 42, 0, last]));
        let event = FlowEvent {
            src: ip(2),
            dst: ip(3),
            service: 7,
            dst_port: Be16::new(8080),
            service_port: Be16::new(80),
            verdict: FlowVerdict::FORWARDED,
            ..FlowEvent::default()
        };
        let all = FlowWatch {
            verdicts: (FlowVerdict::FORWARDED | FlowVerdict::REFUSED).into(),
            ..FlowWatch::default()
        };
        let services = |id| {
            let mut services = [0; 16];
            services[0] = 1;
            services[1] = id;
            services
        };
        for (watch, wanted) in [
            (all, true),
            (FlowWatch::default(), false),
            (
                FlowWatch {
                    verdicts: FlowVerdict::DROPPED.into(),
                    ..all
                },
                false,
            ),
            (
                FlowWatch {
                    port: Be16::new(80),
                    ..all
                },
                true,
            ),
            (
                FlowWatch {
                    port: Be16::new(8080),
                    ..all
                },
                true,
            ),
            (
                FlowWatch {
                    port: Be16::new(81),
                    ..all
                },
                false,
            ),
            (
                FlowWatch {
                    services: services(7),
                    ..all
                },
                true,
            ),
            (
                FlowWatch {
                    services: services(8),
                    ..all
                },
                false,
            ),
            (
                FlowWatch {
                    addrs: [ip(2), Ip::NONE],
                    ..all
                },
                true,
            ),
            (
                FlowWatch {
                    addrs: [ip(9), ip(3)],
                    ..all
                },
                true,
            ),
            (
                FlowWatch {
                    addrs: [ip(9), Ip::NONE],
                    ..all
                },
                false,
            ),
        ] {
            assert_eq!(is_wanted(&watch, &event), wanted, "{watch:?}");
        }
        // A refused call has no source address yet.
        let refused = FlowEvent {
            src: Ip::NONE,
            dst: ip(3),
            netns: 5,
            ..event
        };
        let of_pod = FlowWatch {
            addrs: [ip(2), Ip::NONE],
            netns: 5,
            ..all
        };
        assert!(
            is_wanted(&of_pod, &refused) && !is_wanted(&FlowWatch { netns: 6, ..of_pod }, &refused)
        );
        let without = FlowEvent {
            service: 0,
            ..event
        };
        assert!(!is_wanted(
            &FlowWatch {
                services: services(7),
                ..all
            },
            &without
        ));
        let dropped = FlowEvent {
            verdict: FlowVerdict::DROPPED,
            ..without
        };
        assert!(is_wanted(
            &FlowWatch {
                services: services(7),
                verdicts: FlowVerdict::DROPPED.into(),
                ..all
            },
            &dropped
        ));
    }
}
