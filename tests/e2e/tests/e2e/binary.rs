//! Properties of the development build of `skep`.

use std::process::Command;

use anyhow::Result;
use skep_e2e::skep;
use skep_testkit::cluster::read;

/// The copies are those of `skep-codec`, of the registry's strict decoder, and of kube's watches.
#[test]
fn pods_have_three_deserializers() -> Result<()> {
    let count = r#"nm --no-sort "$0" | grep PodSpec | c++filt | grep -cE ' <<k8s_openapi[^ ]*::PodSpec as .*>::visit_map(::h|::<|$)'"#;
    let copies: usize = read(Command::new("sh").args(["-c", count]).arg(skep()?))?
        .trim()
        .parse()?;
    assert!(
        (1..=3).contains(&copies),
        "{copies} copies: decode Kubernetes' types with skep-codec"
    );
    Ok(())
}

/// Images and other machines have neither RocksDB nor its compression libraries.
#[test]
fn only_the_system_libraries_are_linked_dynamically() -> Result<()> {
    let system = ["[ld-linux", "[libc.", "[libm.", "[libgcc_s.", "[libstdc++."];
    let entries = read(Command::new("readelf").arg("--dynamic").arg(skep()?))?;
    for entry in entries
        .lines()
        .filter(|entry| entry.contains("(NEEDED)") || entry.contains("PATH)"))
    {
        assert!(
            system.iter().any(|library| entry.contains(library)),
            "{entry}"
        );
    }
    Ok(())
}
