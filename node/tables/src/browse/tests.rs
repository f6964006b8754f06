use super::copy::{MapCopy, encode};
use super::*;

/// A map whose fields are all words.
fn map<const N: usize>(names: [&str; N], rows: &[[u32; N]]) -> MapCopy {
    let field = |(index, name): (u32, &str)| {
        let kind = if name == "text" {
            FieldKind::Text
        } else {
            FieldKind::Unsigned
        };
        Field {
            kind,
            ..Field::word(name, index == 0, 4 * index)
        }
    };
    let entries = rows
        .iter()
        .map(|row| encode(row.map(u32::to_le_bytes).as_flattened()) + "\n")
        .collect();
    MapCopy {
        fields: (0..).zip(names).map(field).collect(),
        entries,
        omitted: 0,
    }
}

fn node() -> MapCopies {
    let name = |id, text: &[u8; 4]| [NAME_SERVICE, id, u32::from_le_bytes(*text)];
    let maps = [
        (
            "NAMES",
            map(
                ["kind", "id", "text"],
                &[name(1, b"a/b\0"), name(2, b"a/bc")],
            ),
        ),
        ("ENDPOINTS", map(["addr", "id"], &[])),
        (
            "SVC",
            map(
                ["service", "base", "active", "terminating"],
                &[[1, 1, 1, 1], [2, 3, 1, 0]],
            ),
        ),
        (
            "BACKENDS",
            map(
                ["index", "addr", "service"],
                &[[0, 70, 1], [1, 71, 1], [2, 72, 1], [3, 73, 2]],
            ),
        ),
        (
            "IDENTITIES",
            map(
                ["addr", "after_identity", "after_namespace"],
                &[[70, 20, 30], [71, 21, 31]],
            ),
        ),
        (
            "POLICY",
            map(
                ["subject", "peer"],
                &[[20, 0], [21, 0], [22, 21], [23, 31], [24, 30]],
            ),
        ),
        (
            "ROUND_ROBIN",
            map(
                ["position", "service"],
                &(0..1_200)
                    .map(|position| [position, 1 + position % 2])
                    .collect::<Vec<_>>(),
            ),
        ),
    ];
    MapCopies::of(&MapCopies(
        maps.map(|(name, map)| (name.to_owned(), map)).into(),
    ))
    .unwrap()
}

#[test]
fn a_service_leads_to_its_current_backends_and_their_policy_rows() {
    let keys = |map| {
        let page = browse(
            &node(),
            &Selection {
                map,
                service: "a/b",
                ..Selection::default()
            },
        )
        .unwrap();
        page.entries
            .iter()
            .map(|entry| entry.values[0].as_str())
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        ["SVC", "BACKENDS", "POLICY"].map(keys),
        ["1", "1 2", "21 22 23"]
    );
}

#[test]
fn a_search_covers_names_and_all_pages() {
    let page = |search, offset| {
        let page = browse(
            &node(),
            &Selection {
                map: "ROUND_ROBIN",
                service: "",
                search,
                offset,
            },
        )
        .unwrap();
        (
            page.matched,
            page.entries.len(),
            page.entries[0].values[0].parse::<u32>().unwrap(),
        )
    };
    assert_eq!(page("", 0), (1_200, PAGE_ENTRIES_MAX, 0));
    assert_eq!(page("A/BC", 500), (600, 100, 1_001));
    assert_eq!(page("bc 1199", 0), (1, 1, 1_199));
}

#[test]
fn a_damaged_copy_is_refused() {
    let damages: [fn(&mut MapCopy); 3] = [
        |it| it.fields[1].count = u32::MAX,
        |it| it.fields[1].offset = 0,
        |it| it.entries.push_str("0é"),
    ];
    for damage in damages {
        let mut maps = node();
        damage(maps.0.get_mut("ROUND_ROBIN").unwrap());
        let reason = browse(
            &maps,
            &Selection {
                map: "ROUND_ROBIN",
                ..Selection::default()
            },
        )
        .map(drop)
        .unwrap_err()
        .reason;
        assert!(
            reason.starts_with("invalid") && reason.ends_with("in the archive"),
            "{reason}"
        );
    }
}

#[test]
fn fields_are_decoded() {
    let text = |name, kind, width, bytes: &[u8]| {
        Field {
            kind,
            width,
            count: bytes.len() as u32 / u32::from(width),
            ..Field::word(name, false, 0)
        }
        .text(bytes)
    };
    assert_eq!(text("port", FieldKind::Port, 2, &[0x1f, 0x90]), "8080");
    assert_eq!(
        text("open", FieldKind::Signed, 4, &(-2_i32).to_le_bytes()),
        "-2"
    );
    assert_eq!(
        text("pod_mac", FieldKind::Unsigned, 1, &[2, 0, 0, 0, 0, 255]),
        "02:00:00:00:00:ff"
    );
    assert_eq!(
        text(
            "latency",
            FieldKind::Unsigned,
            1,
            &[&[0; 20][..], &[7]].concat()
        ),
        "[20]=7"
    );
}

#[test]
fn an_ejected_backend_is_not_called_terminating() {
    let mut maps = node();
    let mut backends = map(["index", "flags"], &[[1, 0], [2, 2]]);
    backends.fields[1].flags = "BackendFlags".to_owned();
    maps.0.insert("BACKENDS".to_owned(), backends);
    let page = |map, search| {
        let wanted = Selection {
            map,
            search,
            ..Selection::default()
        };
        browse(&maps, &wanted).unwrap()
    };

    let ejected = page("BACKENDS", "ejected").entries;
    assert_eq!(ejected[0].values, ["2", "ejected (refused)"]);
    assert_eq!(page("SVC", "").fields[3].name, "inactive");
    assert_eq!(page("NAMES", "").entries[0].names[0], "service");
}
