use proptest::prelude::*;

use super::*;

fn time(text: &str) -> Timestamp {
    text.parse().unwrap()
}

/// The next `count` times after `after`, in the zone's wall-clock time.
fn times(schedule: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
    let schedule = Schedule::parse(schedule).unwrap();
    let zone = time_zone(zone).unwrap();
    let next = |at: &Timestamp| schedule.next(*at, &zone);
    let all = std::iter::successors(next(&time(after)), next).take(count);
    all.map(|at| {
        at.to_zoned(zone.clone())
            .strftime("%a %Y-%m-%d %H:%M %Z")
            .to_string()
    })
    .collect()
}

#[test]
fn each_field_and_descriptor_is_followed() {
    for (schedule, expected) in [
        (
            "* * * * *",
            ["Thu 2026-01-01 00:01 UTC", "Thu 2026-01-01 00:02 UTC"],
        ),
        (
            "*/20 3-4 * * *",
            ["Thu 2026-01-01 03:00 UTC", "Thu 2026-01-01 03:20 UTC"],
        ),
        (
            "5,10 0 * * *",
            ["Thu 2026-01-01 00:05 UTC", "Thu 2026-01-01 00:10 UTC"],
        ),
        (
            "50/5 0 * * *",
            ["Thu 2026-01-01 00:50 UTC", "Thu 2026-01-01 00:55 UTC"],
        ),
        (
            "0 12 * JAN-mar Mon",
            ["Mon 2026-01-05 12:00 UTC", "Mon 2026-01-12 12:00 UTC"],
        ),
        (
            "0 0 31 * ?",
            ["Sat 2026-01-31 00:00 UTC", "Tue 2026-03-31 00:00 UTC"],
        ),
        // If both days are restricted, one of them must match.
        (
            "0 0 2 * sat",
            ["Fri 2026-01-02 00:00 UTC", "Sat 2026-01-03 00:00 UTC"],
        ),
        (
            "0 0 */2 * sat",
            ["Sat 2026-01-03 00:00 UTC", "Mon 2026-01-05 00:00 UTC"],
        ),
        (
            "0 0 29 2 *",
            ["Tue 2028-02-29 00:00 UTC", "Sun 2032-02-29 00:00 UTC"],
        ),
        (
            "@hourly",
            ["Thu 2026-01-01 01:00 UTC", "Thu 2026-01-01 02:00 UTC"],
        ),
        (
            "@daily",
            ["Fri 2026-01-02 00:00 UTC", "Sat 2026-01-03 00:00 UTC"],
        ),
        (
            "@weekly",
            ["Sun 2026-01-04 00:00 UTC", "Sun 2026-01-11 00:00 UTC"],
        ),
        (
            "@monthly",
            ["Sun 2026-02-01 00:00 UTC", "Sun 2026-03-01 00:00 UTC"],
        ),
        (
            "@yearly",
            ["Fri 2027-01-01 00:00 UTC", "Sat 2028-01-01 00:00 UTC"],
        ),
        (
            "@every 1h30m",
            ["Thu 2026-01-01 01:30 UTC", "Thu 2026-01-01 03:00 UTC"],
        ),
    ] {
        let expected = expected.map(str::to_owned);
        // The 0th minute of the year is not after itself, and neither is a part of a second.
        assert_eq!(
            times(schedule, "UTC", "2026-01-01T00:00:00Z", 2),
            expected,
            "{schedule}"
        );
    }
    let hourly = Schedule::parse("@hourly").unwrap();
    let next = hourly.next(time("2026-01-01T00:59:59.9Z"), &TimeZone::UTC);
    assert_eq!(next, Some(time("2026-01-01T01:00:00Z")));
    assert_eq!(
        Schedule::parse("0 0 31 2 *")
            .unwrap()
            .next(time("2026-01-01T00:00:00Z"), &TimeZone::UTC),
        None
    );
}

/// In Berlin, 02:00 became 03:00 on 2026-03-29, and 03:00 becomes 02:00 on 2026-10-25.
#[test]
fn a_certain_hour_comes_once_when_the_clock_changes() {
    let berlin =
        |schedule: &str, after: &str, count: usize| times(schedule, "Europe/Berlin", after, count);
    assert_eq!(
        berlin("15,45 2 * * *", "2026-03-28T12:00:00Z", 3),
        [
            "Sun 2026-03-29 03:00 CEST",
            "Mon 2026-03-30 02:15 CEST",
            "Mon 2026-03-30 02:45 CEST"
        ]
    );
    assert_eq!(
        berlin("30 2 * * *", "2026-10-24T12:00:00Z", 2),
        ["Sun 2026-10-25 02:30 CEST", "Mon 2026-10-26 02:30 CET"]
    );
    // At the second 02:10, the 02:30 run has already happened.
    assert_eq!(
        berlin("30 2 * * *", "2026-10-25T01:10:00Z", 1),
        ["Mon 2026-10-26 02:30 CET"]
    );
}

#[test]
fn each_real_hour_counts_when_all_hours_do() {
    assert_eq!(
        times("30 * * * *", "Europe/Berlin", "2026-03-29T00:00:00Z", 3),
        [
            "Sun 2026-03-29 01:30 CET",
            "Sun 2026-03-29 03:30 CEST",
            "Sun 2026-03-29 04:30 CEST"
        ]
    );
    assert_eq!(
        times("0 * * * *", "Europe/Berlin", "2026-10-24T23:30:00Z", 4),
        [
            "Sun 2026-10-25 02:00 CEST",
            "Sun 2026-10-25 02:00 CET",
            "Sun 2026-10-25 03:00 CET",
            "Sun 2026-10-25 04:00 CET"
        ]
    );
    // DST shifts this zone by half an hour.
    assert_eq!(
        times(
            "45 * * * *",
            "Australia/Lord_Howe",
            "2026-04-04T14:00:00Z",
            3
        ),
        [
            "Sun 2026-04-05 01:45 +11",
            "Sun 2026-04-05 01:45 +1030",
            "Sun 2026-04-05 02:45 +1030"
        ]
    );
}

#[test]
fn errors_match_upstream() {
    for (text, error) in [
        ("", "empty spec string"),
        ("a b", "expected exactly 5 fields, found 2: [a b]"),
        ("60 * * * *", "end of range (60) above maximum (59): 60"),
        ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
        (
            "5-3 * * * *",
            "beginning of range (5) beyond end of range (3): 5-3",
        ),
        (
            "*/0 * * * *",
            "step of range should be a positive number: */0",
        ),
        ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
        ("1/2/3 * * * *", "too many slashes: 1/2/3"),
        (
            "x * * * *",
            "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax",
        ),
        ("@often", "unrecognized descriptor: @often"),
        (
            "@every x",
            "failed to parse duration @every x: time: invalid duration \"x\"",
        ),
    ] {
        assert_eq!(Schedule::parse(text), Err(error.to_owned()), "{text}");
    }
}

proptest! {
    #[test]
    fn any_text_parses_without_panic(text in "[-*/,@?0-9a-z ]{0,20}") {
        let _ = Schedule::parse(&text);
    }

    /// The latest time is the last one that `next` finds.
    #[test]
    fn latest_agrees_with_next(
        schedule in prop::sample::select(vec![
            "* * * * *", "*/7 * * * *", "30 2 * * *", "0 */5 * * *", "0 0 * * 1", "10 3 31 * *", "@every 7h",
            "@every 90s",
        ]),
        zone in prop::sample::select(vec!["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe"]),
        after in 1_790_000_000..1_800_000_000_i64,
        length in 0..200_000_i64,
    ) {
        let schedule = Schedule::parse(schedule).unwrap();
        let zone = time_zone(zone).unwrap();
        let until = Timestamp::from_second(after + length).unwrap();
        let after = Timestamp::from_second(after).unwrap();
        let next = |at: &Timestamp| schedule.next(*at, &zone).filter(|next| *next <= until);
        let all: Vec<_> = std::iter::successors(next(&after), next).collect();
        prop_assert!(all.is_sorted_by(|a, b| a < b));
        prop_assert_eq!(schedule.latest(after, until, &zone), all.last().copied());
    }
}
