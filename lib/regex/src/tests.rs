use proptest::prelude::*;

use super::*;

const OPTIONS: Options = Options::new(10 << 20);

fn plenty() -> Budget {
    Budget::new(usize::MAX)
}

fn steps<T>(work: impl FnOnce(&mut Budget) -> T) -> usize {
    let mut budget = plenty();
    work(&mut budget);
    usize::MAX - budget.left()
}

fn cost(pattern: &str, options: Options) -> usize {
    steps(|budget| Regex::new(pattern, options, budget).unwrap())
}

#[test]
fn compiling_stops_at_the_budget_and_at_the_size() {
    let short = cost("a{100}", OPTIONS) - 1;
    for (options, mut budget) in [
        (OPTIONS, Budget::new(short)),
        (Options::new(1_000), plenty()),
    ] {
        assert_eq!(
            Regex::new("a{100}", options, &mut budget).unwrap_err(),
            Exhausted.into()
        );
        assert!(budget.is_exhausted());
    }
}

#[test]
fn work_that_leaves_no_trace_in_the_result_is_paid_for() {
    assert!(cost(r"(?i)\pL", OPTIONS) > 5 * cost(r"\pL", OPTIONS));
    assert!(cost(r"\w{0}", OPTIONS) > 2 * cost("ab{0}", OPTIONS));
    let any_case = Options {
        ignores_case: true,
        ..OPTIONS
    };
    assert!(
        cost(r"[\w-]", any_case)
            > 50 * cost(
                r"[\w-]",
                Options {
                    is_for_ascii: true,
                    ..any_case
                }
            )
    );
}

#[test]
fn a_search_pays_for_what_it_reads() {
    let regex = Regex::new(
        "a+",
        Options {
            anchor: Anchor::Both,
            ..OPTIONS
        },
        &mut plenty(),
    )
    .unwrap();
    let needed = steps(|budget| regex.is_match(&[b'a'; 100], budget));
    let search = |text: &[u8], steps| regex.is_match(text, &mut Budget::new(steps));
    assert_eq!(
        [needed - 1, needed].map(|steps| search(&[b'a'; 100], steps)),
        [Err(Exhausted), Ok(true)]
    );
    assert_eq!(
        [search(&[b'b'; 1_000], 20), search(b"ab", 100)],
        [Ok(false); 2]
    );
}

#[test]
fn syntax_is_checked_without_compiling() {
    assert_eq!(
        [r"\p{Greek}+", r"[\p{Geek}]", "a)|(b"].map(|it| check(it).is_ok()),
        [true, false, false]
    );
}

fn patterns() -> impl Strategy<Value = String> {
    let atoms = [
        "a", "b", "ab", "é", "", ".", "[^a]", r"\d", "[a1 ]", "^", "$", r"\b", "(?i:A)", "(?m:^)",
    ];
    prop::sample::select(atoms.to_vec())
        .prop_map(str::to_owned)
        .prop_recursive(4, 16, 3, |inner| {
            let repeats = prop::sample::select(vec!["", "*", "+", "?", "*?", "+?", "{2}", "{0,2}"]);
            prop_oneof![
                prop::collection::vec(inner.clone(), 2..4).prop_map(|all| all.concat()),
                prop::collection::vec(inner.clone(), 2..4).prop_map(|all| all.join("|")),
                (inner, repeats).prop_map(|(one, repeat)| format!("({one}){repeat}")),
            ]
        })
}

proptest! {
    #[test]
    fn matches_are_those_of_the_regex_crate(pattern in patterns(), text in "[abAé1 \n]{0,8}") {
        #[expect(clippy::disallowed_methods, reason = "the reference")]
        let reference = regex::Regex::new(&pattern).unwrap();
        let options = Options { is_for_ascii: text.is_ascii(), ..OPTIONS };
        let budget = &mut plenty();
        let regex = Regex::new(&pattern, options, budget).unwrap();
        prop_assert_eq!(regex.is_match(text.as_bytes(), budget)?, reference.is_match(&text));
        let ranges = Vec::from_iter(reference.find_iter(&text).map(|it| it.range()));
        prop_assert_eq!(regex.find(&text, usize::MAX, budget)?, ranges);
        let groups = reference.captures(&text);
        let groups = groups.map(|all| std::array::from_fn(|at| all.get(at).map_or("", |it| it.as_str())));
        prop_assert_eq!(regex.groups(&text, budget)?, groups);
    }
}
