//! The names of workloads.

/// The characters of names that Kubernetes generates.
const GENERATED: &str = "bcdfghjklmnpqrstvwxz2456789";

/// The workload of a pod `namespace/name`, derived from the controllers' naming scheme.
pub fn workload(pod: &str) -> String {
    let is_generated = |part: &str, lens: std::ops::RangeInclusive<usize>| {
        lens.contains(&part.len()) && part.chars().all(|character| GENERATED.contains(character))
    };
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let Some((rest, last)) = pod.rsplit_once('-') else {
        return pod.to_owned();
    };
    // A StatefulSet's pods are numbered.
    if is_number(last) && !is_generated(last, 5..=5) {
        return rest.to_owned();
    }
    if !is_generated(last, 5..=5) {
        return pod.to_owned();
    }
    match rest.rsplit_once('-') {
        // A Deployment's ReplicaSets end with the hash of their template.
        Some((name, hash)) if is_generated(hash, 6..=10) => name.to_owned(),
        // A CronJob's Jobs end with their time in minutes.
        Some((name, time)) if time.len() == 8 && is_number(time) => name.to_owned(),
        _ => rest.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_belong_to_workloads() {
        for (pod, name) in [
            ("shop/cart-7c9d8f6b5-x2vqz", "shop/cart"),
            ("shop/cart-7c9d8f6b5-24567", "shop/cart"),
            ("shop/backup-29123401-x2vqz", "shop/backup"),
            ("my-1/db", "my-1/db"),
            ("shop/db-0", "shop/db"),
            ("kube-system/agent-zk5vq", "kube-system/agent"),
            ("default/client", "default/client"),
            ("default/my-client", "default/my-client"),
        ] {
            assert_eq!(workload(pod), name);
        }
    }
}
