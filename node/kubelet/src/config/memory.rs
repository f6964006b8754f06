//! A container's swap (KEP-2400) and its throttling below the memory limit (KEP-2570), and what
//! the OOM killer ends. These settings exist only in cgroup2.

use std::collections::HashMap;

/// Upstream's default `memoryThrottlingFactor`, in tenths.
const THROTTLED_AT: i64 = 9;

/// The node's swap and memory QoS settings.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MemoryPolicy {
    /// The swap that containers share. `None` if the kernel cannot limit it.
    pub(crate) swap_bytes: Option<i64>,
    /// With memory QoS: the most that a container without a limit could get.
    pub(crate) throttled_below: Option<i64>,
    /// Whether the kernel can kill all processes of a container when one runs out of memory.
    pub(crate) has_oom_group: bool,
    /// The kernel's page size, to which it rounds `memory.high` down. Up to 64 KiB on arm64.
    pub(crate) page_bytes: i64,
}

impl MemoryPolicy {
    /// The files of a container's cgroup. Amounts are in bytes; without a limit, it is 0.
    pub(super) fn files(
        self,
        machine: i64,
        request: i64,
        limit: i64,
        may_swap: bool,
    ) -> HashMap<String, String> {
        let is_exact = limit > 0 && request >= limit;
        let swap = self.swap_bytes.map(|all| {
            let share = i128::from(request) * i128::from(all) / i128::from(machine.max(1));
            (
                "memory.swap.max",
                if may_swap && !is_exact { share } else { 0 }.to_string(),
            )
        });
        let high = self.throttled_below.map(|all| {
            let room = if limit > 0 { limit } else { all } - request;
            let high = request + room / 10 * THROTTLED_AT;
            let high = high - high.checked_rem(self.page_bytes).unwrap_or(0);
            (
                "memory.high",
                if room > 0 {
                    high.to_string()
                } else {
                    "max".to_owned()
                },
            )
        });
        let oom_group = self
            .has_oom_group
            .then(|| ("memory.oom.group", "1".to_owned()));
        swap.into_iter()
            .chain(high)
            .chain(oom_group)
            .map(|(file, value)| (file.to_owned(), value))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_and_throttling_follow_the_request() {
        const UNIT: i64 = 10 << 16;
        let swap_bytes = Some(50 * UNIT);
        let throttled_below = Some(90 * UNIT);
        let policy = MemoryPolicy {
            swap_bytes,
            throttled_below,
            has_oom_group: true,
            page_bytes: 1 << 16,
        };
        assert_eq!(
            policy.files(UNIT, 0, 100_000, false)["memory.high"],
            "65536"
        );
        assert_eq!(policy.files(100, 1, 2, true)["memory.oom.group"], "1");
        let files = |request, limit, may_swap| {
            let files = policy.files(100 * UNIT, request * UNIT, limit * UNIT, may_swap);
            ["memory.swap.max", "memory.high"]
                .map(|file| files[file].parse::<i64>().ok().map(|bytes| bytes / UNIT))
        };
        assert_eq!(files(10, 20, true), [Some(5), Some(19)]);
        assert_eq!(files(10, 0, false), [Some(0), Some(82)]);
        assert_eq!(files(10, 10, true), [Some(0), None]);
        assert!(MemoryPolicy::default().files(100, 1, 2, true).is_empty());
    }
}
