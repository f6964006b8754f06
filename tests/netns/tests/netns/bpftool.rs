//! The maps, as `bpftool` shows them.

use std::process::Command;

use serde_json::{Value, json};
use skep_abi::{MAPS, MapKind};
use skep_netmodel::Protocol;
use skep_netns::{World, node_port, service};

fn bpftool(world: &World, args: &[&str]) -> Value {
    let output = Command::new("bpftool")
        .current_dir(world.pin_dir().join("maps"))
        .args(args)
        .output();
    let output = output.expect("bpftool is installed");
    assert!(output.status.success(), "{args:?}: {output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

pub(crate) fn assert_field_names(world: &World) {
    for spec in MAPS.iter().filter(|spec| spec.kind != MapKind::RingBuf) {
        let btf = bpftool(
            world,
            &["--json", "btf", "dump", "map", "pinned", spec.name, "value"],
        );
        assert!(
            btf["types"][0]["members"][0]["name"].is_string(),
            "{}: {btf}",
            spec.name
        );
    }
}

#[test]
fn every_map_has_field_names() {
    let world = World::new(2);
    let web = service(
        "web",
        Protocol::Tcp,
        &[node_port(0x7580)],
        &world.backends(),
    );
    world.datapath().apply_services(&[web]).unwrap();
    assert_field_names(&world);
    let [frontends, names] =
        ["SVC", "NAMES"].map(|map| bpftool(&world, &["map", "dump", "pinned", map]));
    assert_eq!(
        [
            &frontends[0]["key"]["port"],
            &frontends[0]["value"]["active"]
        ],
        [&json!([0x75, 0x80]), &json!(2)]
    );
    assert!(names.to_string().contains("/web"), "{names}");
}
