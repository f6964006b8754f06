//! Store benchmark against etcd: puts, linearizable gets, watches, leader failover, and memory.

use std::path::Path;

use anyhow::Result;
use skep_benchmark::{Aim, Plot, PlotKind, Results, settings};

use super::api::measure;
use crate::build::Profile;
use crate::debian;
use crate::shell::say;

const PEER: &str = "etcd";
const METHOD: [&str; 4] = [
    "`skep store serve` and etcd run as processes in the same temporary directory, and sync each write. They use \
     default settings, except that etcd gets a faster gRPC-only port if it supports one. Clients and members \
     use mutual TLS. The same gRPC client alternates between the two, and shares the CPUs \
     with them.",
    "Each client has one request in flight, and eight clients share a connection. A single client uses the leader, and \
     multiple clients are spread over all members. Puts write new 8-byte keys with random 256-byte values. Gets are \
     linearizable, and read one of the first 10,000 keys each. `_cpu` is the CPU time of all members per request.",
    "10,000 watchers of one key share 100 streams. The next put is sent when all have received the last one. \
     `put_beside_watchers_rate` is the rate of one client, for keys that none of them watches.",
    "`rss` is the memory of a member after each round, when both have served the same requests; `rss_anon` leaves \
     out mapped files. `failover_time` lasts from `kill -9` of the leader until another member acknowledges a put.",
];

/// Compares with the given etcd, or with Debian's.
pub(crate) fn run(profile: Profile, etcd: Option<&Path>, results: &mut Results) -> Result<()> {
    let etcd = match etcd {
        Some(etcd) => std::path::absolute(etcd)?,
        None => debian::etcd()?.join("etcd"),
    };
    let etcd = etcd.display().to_string();
    say("alternating between the store and etcd, with one member and with three: about four minutes");
    results.host.add_tool(&etcd, "--version");
    measure(profile, &["--stores", &etcd, "--seed", &results.seed.to_string()], "skep", results)?;
    results.method = METHOD.map(str::to_owned).into();
    results.baseline = Some(PEER.to_owned());
    for members in [1, 3] {
        let aim = |metric: &str| Aim::new("skep", metric).over(PEER).at(settings([("members", members)]));
        let by = |clients| settings([("members", members), ("clients", clients)]);
        results.aims.extend([
            aim("put_rate").at(by(1)).at_least(1.0),
            aim("put_rate").at(by(512)).at_least(1.5),
            aim("get_rate").at_least(2.0),
            aim("watch_rate").at_least(2.0),
            aim("rss").at_most(0.5),
        ]);
        let clients = || PlotKind::Against("clients".to_owned());
        let plots = [
            ("put", "Puts", "put_rate", clients()),
            ("get", "Linearizable gets", "get_rate", clients()),
            ("watch", "Events for 10,000 watchers", "watch_rate", PlotKind::Bars),
            ("memory", "Memory of a member", "rss", PlotKind::Bars),
        ];
        results.plots.extend(plots.map(|(name, title, metric, kind)| {
            let title = format!("{title}, {}", if members == 1 { "one member" } else { "three members" });
            Plot::new(&format!("{name}-{members}"), &title, metric, kind).at(settings([("members", members)]))
        }));
    }
    // Twice the maximum election timeout.
    results.aims.push(Aim::new("skep", "failover_time").at_most(4.0));
    Ok(())
}
