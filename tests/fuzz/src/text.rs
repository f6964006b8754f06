//! Selectors, quantities, durations and cron schedules.

use std::collections::BTreeMap;

use jiff::Timestamp;
use skep_kubernetes::{Quantity, duration};
use skep_registry::{FieldSelector, LabelSelector, Schedule};

use crate::{object, seeds_of};

/// An input that starts with a dot is the JSON path of a printer column.
pub fn selector(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    if text.starts_with('.') {
        let schema =
            serde_json::json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        object::admit_custom(&schema, text, object::custom_object());
        return;
    }
    if let Ok(selector) = FieldSelector::parse(text) {
        selector.matches_by(|_| Some("a"));
    }
    let Ok(selector) = LabelSelector::parse(text) else {
        return;
    };
    let labels = BTreeMap::from([
        ("a".to_owned(), "b".to_owned()),
        ("n".to_owned(), "3".to_owned()),
    ]);
    let printed = LabelSelector::parse(&selector.to_string()).expect("a printed selector parses");
    assert_eq!(
        printed.matches(Some(&labels)),
        selector.matches(Some(&labels))
    );
    if let Ok(api) = selector.to_api() {
        let converted = LabelSelector::from_api(&api).expect("a converted selector converts back");
        assert_eq!(
            converted.matches(Some(&labels)),
            selector.matches(Some(&labels))
        );
    }
}

pub fn selector_seeds() -> Vec<Vec<u8>> {
    seeds_of(&[
        "a=b,c.io/d!=e,!f,g,n>2,n<9",
        "a in (b, c),d notin (e)",
        r"metadata.name==a\,b,spec.nodeName!=",
        ".spec.a[?(@.k==\"y\")].n",
        "..a[0:-1][*]['k']",
    ])
}

pub fn quantity(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    let _ = duration::parse(text);
    let Ok(quantity) = text.parse::<Quantity>() else {
        return;
    };
    assert_eq!(quantity.to_string().parse(), Ok(quantity));
    quantity
        .in_binary()
        .parse::<Quantity>()
        .expect("the binary form parses");
}

pub fn quantity_seeds() -> Vec<Vec<u8>> {
    seeds_of(&[
        "100m",
        "1.5Gi",
        "-12e6",
        "+.5E-3",
        "9223372036854775807",
        "0.000000001Ki",
        "1h2m3.5s",
        "-7µs",
    ])
}

/// The first four bytes are a time, and the fifth selects a zone.
pub fn cron(input: &[u8]) {
    let Some((&[a, b, c, d, zone], text)) = input.split_first_chunk() else {
        return;
    };
    let Some(schedule) = str::from_utf8(text)
        .ok()
        .and_then(|text| Schedule::parse(text).ok())
    else {
        return;
    };
    let zones = [
        "UTC",
        "Europe/Berlin",
        "Australia/Lord_Howe",
        "America/Sao_Paulo",
        "Pacific/Apia",
    ];
    let zone = skep_registry::time_zone(zones[usize::from(zone) % zones.len()]).unwrap();
    let after = Timestamp::from_second(u32::from_be_bytes([a, b, c, d]).into()).unwrap();
    let Some(next) = schedule.next(after, &zone) else {
        return;
    };
    assert!(next > after);
    assert_eq!(schedule.latest(after, next, &zone), Some(next));
}

pub fn cron_seeds() -> Vec<Vec<u8>> {
    seeds_of(&[
        "iiii0*/5 1-3,7 ? jan-MAR/2 sun",
        "iiii130 2 29 2 *",
        "iiii2@every 1h30m",
        "iiii3@daily",
    ])
}
