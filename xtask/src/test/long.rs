//! The long tests, which only `./x test --all` runs.

/// Nextest filtersets of the end-to-end tests among them.
const END_TO_END: [&str; 7] = [
    // systemd, a browser and routers.
    "test(/^(systemd|dashboard|bgp|racks)::/)",
    // Other projects' clients and servers.
    "test(/^(add_ons|applications|clients|operators|proxy|runtime|ingress::published)::/) \
     | test(port_ranges::coturn)",
    // The rest need a cluster of their own. These stop, kill or freeze its daemons.
    "test(/^(drain|node|node_limits|rollouts|servers|upgrade|usual_paths)::/) | test(/^containerd_that_dies/) \
     | test(/^network_policy_denies/) | test(cluster_policy::a_domain_name) | test(devices::containers_get) \
     | test(dns::names_outlive) | test(faults::a_cluster_whose) | test(/^fleet::(nodes_outlive|a_services_port)/) \
     | test(ingress::proxies_outlive) | test(inspect::tables_are_read) | test(layer2::another_node) \
     | test(/^outage::/) | test(scale_to_zero::restarts)",
    // These replace or revoke its credentials.
    "test(/^rotation::/) | test(/^security::a_(revoked|restore)/) | test(fleet::joining)",
    // These fill its disk, its memory or its CPUs.
    "test(/^faults::.*full_disk/) | test(layer2::a_store_without_space) \
     | test(/^(room|pods::containers)::/) | test(scale_to_zero::two_hundred)",
    // These start it with other flags, or with another clock.
    "test(/^(clock|clouds|conntrack|http_proxy)::/) | test(/^policy_preview::a_(node_)?policy/) | test(dns::every_pod) \
     | test(ingress::auth_urls_reach) | test(catalog::each_fault)",
    // These need another network.
    "test(/^(balancing::(tiers|weights)|multicluster::|paths::)/) \
     | test(/^fleet::(pods_reach_each_other_through|a_cluster_of_ipv6)/)",
];

const FUZZER: &str = "package(skep-fuzz-objects) & test(generated_objects_disturb_nobody)";

/// Stores more than 128 MiB.
const DASHBOARD: &str = "package(skep-dashboard) & test(too_large_to_check)";

/// The simulations that run up to hundreds of seeds.
pub(super) const SIMULATIONS: &str =
    "binary_id(skep-sim::it) - test(seeds_pass_and_are_repeatable)";

/// A nextest filterset of all long tests.
pub(super) fn filterset() -> String {
    format!(
        "(package(skep-e2e) & ({})) | ({FUZZER}) | ({DASHBOARD}) | ({SIMULATIONS})",
        END_TO_END.join(" | ")
    )
}
