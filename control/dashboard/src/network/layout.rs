//! Places the boxes and lines of the map: clients on the left, their servers to the right.
//!
//! This is a layered layout (Sugiyama, Tagawa and Toda, 1981) of each connected group of workloads.
//! A line that spans several columns gets a lane in each, so it passes through no box. The result
//! depends only on the input's order, so the map moves only when its links change.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The columns that fit a laptop's screen. Small groups share them, side by side.
pub(super) const COLUMNS_FITTING: usize = 5;

/// Longer chains continue in the last column.
const COLUMNS_MAX: usize = 8;

/// In pixels.
const LANE_HEIGHT: usize = 8;
const GROUP_GAP: usize = 12;

/// How often the columns are sorted from left to right, and back.
const SWEEPS: usize = 6;

/// The indices of a client and of its server.
pub(super) type Edge = (usize, usize);

/// The place of a box, or of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub column: usize,
    /// In pixels.
    pub top: usize,
}

/// The places of a graph's parts.
pub(super) struct Layout {
    /// By workload.
    pub boxes: Vec<Place>,
    /// By edge: the lanes between its ends, from left to right.
    pub lanes: Vec<Vec<Place>>,
    pub columns: usize,
    /// In pixels.
    pub height: usize,
}

/// A box or a lane.
#[derive(Default)]
struct Slot {
    place: Place,
    height: usize,
    /// The slots that it is joined to in the previous column, and in the next.
    left: Vec<usize>,
    right: Vec<usize>,
}

impl Layout {
    /// Places workloads that need these `heights`, including the space between boxes.
    pub(super) fn new(heights: &[usize], edges: &[Edge]) -> Self {
        let order = clients_first(heights.len(), edges);
        let columns = columns(&order, edges);
        let boxes = columns.iter().zip(heights);
        let mut slots = Vec::from_iter(boxes.map(|(column, height)| Slot::new(*column, *height)));
        let lanes = add_lanes(&mut slots, edges);

        let mut groups = groups(&order, edges, &lanes);
        groups.sort_by_key(|group| Reverse(group.len()));
        let mut skyline = vec![0; COLUMNS_FITTING];
        for group in &groups {
            arrange(&mut slots, group);
            stack(&mut slots, group, &mut skyline);
        }

        let places = |lanes: &Vec<usize>| lanes.iter().map(|lane| slots[*lane].place).collect();
        let (columns, height) = extent(slots.iter());
        Self {
            boxes: slots[..heights.len()].iter().map(|it| it.place).collect(),
            lanes: lanes.iter().map(places).collect(),
            columns,
            height,
        }
    }
}

impl Slot {
    fn new(column: usize, height: usize) -> Self {
        Self {
            place: Place { column, top: 0 },
            height,
            ..Self::default()
        }
    }

    fn middle(&self) -> usize {
        self.place.top + self.height / 2
    }
}

/// The workloads in an order in which only edges that close a cycle lead backward: the reverse
/// postorder of a depth-first search.
fn clients_first(count: usize, edges: &[Edge]) -> Vec<usize> {
    let mut servers = vec![Vec::new(); count];
    let mut has_client = vec![false; count];
    for &(client, server) in edges.iter().filter(|(client, server)| client != server) {
        servers[client].push(server);
        has_client[server] = true;
    }

    let mut roots = Vec::from_iter(0..count);
    roots.sort_by_key(|root| has_client[*root]);
    let mut is_seen = vec![false; count];
    let mut order = Vec::new();
    for root in roots {
        let mut path = Vec::from_iter((!is_seen[root]).then_some(root));
        while let Some(&last) = path.last() {
            is_seen[last] = true;
            match servers[last].pop() {
                Some(server) if is_seen[server] => {}
                Some(server) => path.push(server),
                None => order.extend(path.pop()),
            }
        }
    }
    order.reverse();
    order
}

/// The column of each workload. Each group of connected workloads starts in column 0.
fn columns(order: &[usize], edges: &[Edge]) -> Vec<usize> {
    let mut ranks = vec![0; order.len()];
    for (rank, workload) in order.iter().enumerate() {
        ranks[*workload] = rank;
    }
    let mut earlier = vec![Vec::new(); order.len()];
    let mut later = vec![Vec::new(); order.len()];
    for &(a, b) in edges.iter().filter(|(a, b)| a != b) {
        let (first, second) = if ranks[a] < ranks[b] { (a, b) } else { (b, a) };
        later[first].push(second);
        earlier[second].push(first);
    }

    let mut columns = vec![0; order.len()];
    for &workload in order {
        let after = earlier[workload].iter().map(|it| columns[*it] + 1).max();
        columns[workload] = after.unwrap_or(0).min(COLUMNS_MAX - 1);
    }
    // A workload with more servers than clients moves toward them, which shortens more lines than
    // it lengthens.
    for &workload in order.iter().rev() {
        let nearest = later[workload].iter().map(|it| columns[*it]).min();
        if let Some(nearest) = nearest.filter(|_| later[workload].len() > earlier[workload].len()) {
            columns[workload] = columns[workload].max(nearest.saturating_sub(1));
        }
    }
    columns
}

/// Joins the ends of each edge, and returns the slots of its lanes. The lines to one workload share
/// their lanes, so a server with many clients needs only one in each column.
fn add_lanes(slots: &mut Vec<Slot>, edges: &[Edge]) -> Vec<Vec<usize>> {
    let mut shared = BTreeMap::new();
    let mut all = Vec::new();
    for &(client, server) in edges {
        let mut ends = [client, server];
        ends.sort_by_key(|end| slots[*end].place.column);
        let [left, right] = ends;
        let [first, last] = ends.map(|end| slots[end].place.column);

        let mut lanes = Vec::new();
        for column in first + 1..last {
            lanes.push(*shared.entry((server, column)).or_insert_with(|| {
                slots.push(Slot::new(column, LANE_HEIGHT));
                slots.len() - 1
            }));
        }
        if first < last {
            for pair in [&[left], &lanes[..], &[right]].concat().windows(2) {
                slots[pair[0]].right.push(pair[1]);
                slots[pair[1]].left.push(pair[0]);
            }
        }
        all.push(lanes);
    }
    all
}

/// The slots of each connected group. Its workloads are in `order`.
fn groups(order: &[usize], edges: &[Edge], lanes: &[Vec<usize>]) -> Vec<Vec<usize>> {
    let mut labels = Vec::from_iter(0..order.len());
    for &(client, server) in edges {
        let kept = labels[client].min(labels[server]);
        let merged = labels[client].max(labels[server]);
        for label in labels.iter_mut().filter(|label| **label == merged) {
            *label = kept;
        }
    }

    let mut groups = BTreeMap::<usize, Vec<usize>>::new();
    for &workload in order {
        groups.entry(labels[workload]).or_default().push(workload);
    }
    let lanes = edges.iter().zip(lanes).flat_map(|((client, _), lanes)| {
        let label = labels[*client];
        lanes.iter().map(move |lane| (*lane, label))
    });
    for (lane, label) in BTreeMap::from_iter(lanes) {
        groups.entry(label).or_default().push(lane);
    }
    groups.into_values().collect()
}

/// Moves the slots of a group near those that they are joined to, which avoids most crossings.
fn arrange(slots: &mut [Slot], group: &[usize]) {
    let mut columns = vec![Vec::new(); COLUMNS_MAX];
    for &slot in group {
        columns[slots[slot].place.column].push(slot);
    }
    let needed = |column: &Vec<usize>| column.iter().map(|slot| slots[*slot].height).sum();
    let height = columns.iter().map(needed).max().unwrap_or(0);

    for column in &mut columns {
        settle(slots, column, height, |_| &[]);
    }
    for _ in 0..SWEEPS {
        for column in columns.iter_mut().rev() {
            settle(slots, column, height, |slot| &slot.right);
        }
        for column in &mut columns {
            settle(slots, column, height, |slot| &slot.left);
        }
    }
    // Clients were last placed before their servers moved.
    settle(slots, &mut columns[0], height, |slot| &slot.right);
}

/// Sorts a column by the mean height of each slot's `neighbors`, and puts the slots as near to that
/// as they fit within `height`.
fn settle(
    slots: &mut [Slot],
    column: &mut [usize],
    height: usize,
    neighbors: fn(&Slot) -> &[usize],
) {
    let wanted = |slot: usize| {
        let neighbors = neighbors(&slots[slot]);
        let sum: usize = neighbors.iter().map(|it| slots[*it].middle()).sum();
        sum.checked_div(neighbors.len())
            .unwrap_or(slots[slot].middle())
    };
    column.sort_by_key(|slot| wanted(*slot));

    // Slots that would overlap form a run, which is shifted down by the mean of what they want
    // (pool adjacent violators). A run is the sum of those shifts, and its length.
    let mut runs: Vec<(isize, isize)> = Vec::new();
    let mut needed = 0;
    for &slot in column.iter() {
        let packed = needed + slots[slot].height / 2;
        let mut run = (wanted(slot).cast_signed() - packed.cast_signed(), 1);
        while let Some((sum, len)) = runs.pop_if(|(sum, len)| *sum * run.1 > run.0 * *len) {
            run = (run.0 + sum, run.1 + len);
        }
        runs.push(run);
        needed += slots[slot].height;
    }

    let shifts = runs.into_iter().flat_map(|(sum, len)| {
        let shift = (sum / len).max(0).cast_unsigned().min(height - needed);
        std::iter::repeat_n(shift, len.cast_unsigned())
    });
    let mut top = 0;
    for (&slot, shift) in column.iter().zip(shifts) {
        slots[slot].place.top = top + shift;
        top += slots[slot].height;
    }
}

/// Moves a group to the highest free place. `skyline` is where each column is free from.
fn stack(slots: &mut [Slot], group: &[usize], skyline: &mut Vec<usize>) {
    let (columns, height) = extent(group.iter().map(|slot| &slots[*slot]));
    skyline.resize(skyline.len().max(columns), 0);
    let places = skyline.windows(columns).enumerate();
    let places = places.map(|(first, below)| (below.iter().copied().max().unwrap_or(0), first));
    let (top, first) = places.min().unwrap_or_default();

    for &slot in group {
        slots[slot].place.column += first;
        slots[slot].place.top += top;
    }
    skyline[first..first + columns].fill(top + height + GROUP_GAP);
}

/// The columns and the height that slots reach to.
fn extent<'a>(slots: impl Iterator<Item = &'a Slot>) -> (usize, usize) {
    slots.fold((0, 0), |(columns, height), slot| {
        let bottom = slot.place.top + slot.height;
        (columns.max(slot.place.column + 1), height.max(bottom))
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEIGHT: usize = 40;

    fn layout(count: usize, edges: &[Edge]) -> Layout {
        Layout::new(&vec![HEIGHT; count], edges)
    }

    #[test]
    fn clients_are_left_of_their_servers_and_lines_pass_boxes() {
        let layout = layout(3, &[(0, 1), (0, 2), (1, 2)]);
        let columns = Vec::from_iter(layout.boxes.iter().map(|place| place.column));
        assert_eq!(columns, [0, 1, 2]);
        let lanes = Vec::from_iter(layout.lanes.iter().map(Vec::len));
        assert_eq!(lanes, [0, 1, 0]);
    }

    #[test]
    fn the_lines_of_a_tree_do_not_cross() {
        // Neighbors in the input have different parents.
        let edges = Vec::from_iter((1..50).map(|it| (if it < 8 { 0 } else { 1 + it % 7 }, it)));
        let Layout { boxes, .. } = layout(50, &edges);
        for (a, b) in &edges {
            for (c, d) in edges.iter().filter(|(c, _)| *c != 0 && *a != 0) {
                let crosses = boxes[*a].top < boxes[*c].top && boxes[*b].top > boxes[*d].top;
                assert!(!crosses, "{a} to {b}, and {c} to {d}");
            }
        }
    }

    #[test]
    fn small_groups_are_side_by_side() {
        let pairs = Vec::from_iter((0..25).map(|pair| (2 * pair, 2 * pair + 1)));
        let layout = layout(50, &pairs);
        assert_eq!(layout.columns, 4);
        assert!(layout.height <= 13 * (HEIGHT + GROUP_GAP));
    }

    proptest! {
        #[test]
        fn nothing_overlaps(edges in prop::collection::vec((0..50_usize, 0..50_usize), 0..150)) {
            let layout = layout(50, &edges);
            prop_assert!(layout.columns <= COLUMNS_MAX);

            let boxes = layout.boxes.iter().map(|it| (it.column, it.top, HEIGHT));
            let lanes = layout.lanes.iter().flatten().map(|it| (it.column, it.top, LANE_HEIGHT));
            let lanes = std::collections::BTreeSet::from_iter(lanes);
            let mut slots = Vec::from_iter(boxes.chain(lanes));
            slots.sort_unstable();
            for pair in slots.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
                prop_assert!(pair[0].1 + pair[0].2 <= pair[1].1, "{pair:?}");
            }

            for ((client, server), lanes) in edges.iter().zip(&layout.lanes) {
                let span = layout.boxes[*client].column.abs_diff(layout.boxes[*server].column);
                prop_assert_eq!(lanes.len(), span.saturating_sub(1));
            }
        }
    }
}
