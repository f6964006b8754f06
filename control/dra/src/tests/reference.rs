//! Compares the search with a brute-force reference.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// How many devices a request wants, and the lowest NUMA node that it accepts.
type Wish = (usize, i64);

/// `owners` has the request of each device. `same` is the constraint on the first two requests.
fn is_right(numas: &[i64], wishes: &[Wish], same: Option<bool>, owners: &[Option<usize>]) -> bool {
    let of = |is_wanted: &dyn Fn(usize) -> bool| -> Vec<i64> {
        numas
            .iter()
            .zip(owners)
            .filter(|(_, owner)| owner.is_some_and(is_wanted))
            .map(|(numa, _)| *numa)
            .collect()
    };
    let is_met = |(i, (count, lowest)): (usize, &Wish)| {
        let own = of(&|owner| owner == i);
        own.len() == *count && own.iter().all(|numa| numa >= lowest)
    };
    let bound = of(&|owner| owner < 2);
    let agree = |same: bool| {
        bound
            .iter()
            .enumerate()
            .all(|(i, one)| bound[..i].iter().all(|other| (one == other) == same))
    };
    wishes.iter().enumerate().all(is_met) && same.is_none_or(agree)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn devices_are_found_whenever_there_are_some(
        numas in vec(0..3_i64, 2..7),
        wishes in vec((1..3_usize, 0..2_i64), 2..4),
        same in any::<Option<bool>>(),
    ) {
        let base = wishes.len() + 1;
        let exists = (0..base.pow(u32::try_from(numas.len()).unwrap())).any(|way| {
            let owners: Vec<_> = (0..).take(numas.len()).map(|i| (way / base.pow(i) % base).checked_sub(1)).collect();
            is_right(&numas, &wishes, same, &owners)
        });

        let mut site = Site::new(&numas.iter().enumerate().map(|(i, numa)| gpu(&i.to_string(), *numa)).collect());
        let wish = |(i, (count, lowest)): (usize, &Wish)| {
            request(&i.to_string(), &with(selecting(&format!("a.numa >= {lowest}")), &json!({"count": count})))
        };
        let kind = same.map(|same| if same { "matchAttribute" } else { "distinctAttribute" });
        let constraints = Vec::from_iter(kind.map(|kind| json!({
            kind: "gpu.io/numa",
            "requests": ["0", "1"]
        })));
        let requests: Vec<_> = wishes.iter().enumerate().map(wish).collect();
        let found = site.allocate("a", &json!({"requests": requests, "constraints": constraints}));
        prop_assert_eq!(found.is_ok(), exists);
        if let Ok(found) = found {
            let mut owners = vec![None; numas.len()];
            for result in results(&found) {
                prop_assert_eq!(owners[result.device.parse::<usize>().unwrap()].replace(result.request.parse().unwrap()), None);
            }
            prop_assert!(is_right(&numas, &wishes, same, &owners));
        }
    }
}
