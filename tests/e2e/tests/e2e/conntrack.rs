//! The connection table, as an operator sees it.

use anyhow::Result;
use serde_json::Value;
use skep_e2e::TestCluster;

use crate::serve_echo;

#[test]
fn a_full_table_is_reported_and_its_entries_can_be_deleted() -> Result<()> {
    let test = TestCluster::start_with("e2e-conntrack", &["--conntrack-max=64"])?;
    serve_echo(&test)?;
    let per_packet = "--annotations=network.skep.io/service-translation=packet";
    let hold = "for i in $(seq 70); do nc $ECHO_SERVICE_HOST 80 -e sleep 600 & sleep 0.05; done; sleep 600";
    test.cluster.kubectl(&["run", "greedy", "--image=busybox:1", per_packet, "--", "sh", "-c", hold])?;
    test.wait_for(&["events", "-A", "--field-selector=reason=ConntrackFull"], |said| said.contains("--conntrack-max"))?;
    assert!(test.cluster.skep_net(&["ct", "count"])?.contains("of 64 entries in use"));
    assert!(test.cluster.skep_net(&["flows", "--since", "10m", "--verdict", "dropped"])?.contains("default/greedy"));

    let count = |verb: &[&str]| -> Result<usize> {
        let rows = test.cluster.skep_net(&[&["ct"], verb, &["-o", "json"]].concat())?;
        Ok(serde_json::from_str::<Vec<Value>>(&rows)?.len())
    };
    assert!(count(&["delete", "default/echo"])? >= 50);
    assert!(count(&["list"])? <= 20, "only those that were refused come back");
    test.cluster.kubectl(&["delete", "pod", "greedy", "--grace-period=1"])?;
    test.wait_until("the pod's entries to go", || count(&["list"]).is_ok_and(|left| left == 0))
}
