use serde_json::json;

use super::*;

const GPUS: &str = "
cdiVersion: 0.7.0
kind: example.com/gpu
containerEdits:
  env: [VISIBLE=some]
  hooks: [{hookName: createContainer, path: /bin/link, args: [link, all]}]
devices:
  - name: '0'
    containerEdits:
      deviceNodes: [{path: /dev/gpu0, hostPath: /dev/null, permissions: rw}]
      mounts: [{hostPath: /lib/gpu, containerPath: /opt, options: [ro, bind]}]
      additionalGids: [0, 44]
  - name: '1'
    containerEdits: {deviceNodes: [{path: /dev/gpu1, type: c, major: 195, minor: 1, uid: 0}]}
";

/// The specification of a container with the devices. Each list of files is a directory.
fn edited(dirs: &[&[(&str, &str)]], names: &[&str]) -> Result<Value, String> {
    let root = tempfile::tempdir().unwrap();
    let make = |(i, files): (usize, &&[(&str, &str)])| {
        let dir = root.path().join(i.to_string());
        fs::create_dir(&dir).unwrap();
        files
            .iter()
            .for_each(|(name, text)| fs::write(dir.join(name), text).unwrap());
        dir
    };
    let dirs: Vec<_> = dirs.iter().enumerate().map(make).collect();
    let names: Vec<_> = names
        .iter()
        .map(|name| format!("example.com/gpu={name}"))
        .collect();
    let mut spec = json!({
        "process": {"env": ["VISIBLE=all", "A=b"], "user": {"uid": 7, "gid": 8}},
        "mounts": [{"destination": "/opt/data"}, {"destination": "/opt"}],
    });
    CdiEdits::resolve(&dirs, &names, Path::to_owned)
        .map_err(|error| error.to_string())?
        .apply(&mut spec);
    Ok(spec)
}

#[test]
fn devices_and_their_file_edit_the_container_once() {
    let expected = json!({
        "process": {
            "env": ["A=b", "VISIBLE=some"],
            "user": {"uid": 7, "gid": 8, "additionalGids": [44]},
        },
        "mounts": [
            {"destination": "/opt", "source": "/lib/gpu", "options": ["ro", "bind"]},
            {"destination": "/opt/data"},
        ],
        "hooks": {"createContainer": [{"path": "/bin/link", "args": ["link", "all"]}]},
        "linux": {
            "devices": [
                {
                    "path": "/dev/gpu0",
                    "type": "c",
                    "major": 1,
                    "minor": 3,
                    "fileMode": 0o666,
                    "uid": 7,
                    "gid": 8,
                },
                {
                    "path": "/dev/gpu1",
                    "type": "c",
                    "major": 195,
                    "minor": 1,
                    "uid": 0,
                    "gid": 8,
                },
            ],
            "resources": {
                "devices": [
                    {"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rw"},
                    {"allow": true, "type": "c", "major": 195, "minor": 1, "access": "rwm"},
                ],
            },
        },
    });
    assert_eq!(
        edited(&[&[("gpus.yaml", GPUS)]], &["0", "1", "0"]),
        Ok(expected)
    );
}

#[test]
fn a_later_directory_overrides_and_one_directory_conflicts() {
    let other = r#"{"kind": "example.com/gpu", "devices": [{"name": "0", "containerEdits": {"env": ["A=c"]}}]}"#;
    let spec = edited(&[&[("gpus.yaml", GPUS)], &[("other.json", other)]], &["0"]).unwrap();
    assert_eq!(spec["process"]["env"], json!(["VISIBLE=all", "A=c"]));
    let both: &[_] = &[("gpus.yaml", GPUS), ("other.json", other)];
    assert!(
        edited(&[both], &["0"])
            .unwrap_err()
            .starts_with("conflicting CDI device example.com/gpu=0")
    );
    assert!(edited(&[both], &["1"]).is_ok());
}

#[test]
fn a_broken_file_hides_only_its_own_devices() {
    let broken = r#"{"kind": "example.com/gpu", "devices": [{"name": "2", "containerEdits": {"magic": 1}}]}"#;
    let files: &[_] = &[("gpus.yaml", GPUS), ("broken.json", broken)];
    assert!(edited(&[files], &["1"]).is_ok());
    let error = edited(&[files], &["2"]).unwrap_err();
    assert!(
        error.starts_with("unresolvable CDI device example.com/gpu=2"),
        "{error}"
    );
    assert!(
        error.contains("broken.json: unknown field `magic`"),
        "{error}"
    );
}
