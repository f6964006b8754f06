//! ImageLocality.

use crate::framework::{Cycle, NodeScore, Plugin, SCORE_MAX};
use crate::node_info::NodeInfo;

const MIB: i64 = 1024 * 1024;
/// Smaller images do not count.
const BYTES_MIN: i64 = 23 * MIB;
/// Upper bound per container or image volume.
const BYTES_MAX: i64 = 1000 * MIB;

/// Prefers nodes that already have the pod's images.
pub(super) struct ImageLocality;

impl Plugin for ImageLocality {
    fn pre_score<'a>(
        &'a self,
        Cycle { pod, snapshot, .. }: Cycle<'a>,
        _: &[&NodeInfo],
    ) -> Option<NodeScore<'a>> {
        let volumes = pod
            .spec()?
            .volumes
            .iter()
            .flatten()
            .filter_map(|volume| volume.image.as_ref()?.reference.as_ref());
        let names = pod
            .containers()
            .filter_map(|container| container.image.as_ref())
            .chain(volumes);
        let most = BYTES_MAX * names.clone().count().max(1) as i64;
        let images = names.filter_map(|name| snapshot.image(&normalized(name)));
        // An image that only few nodes have counts less, so that not all pods go to these nodes.
        let share = |nodes: u32| f64::from(nodes) / snapshot.nodes().len() as f64;
        let images: Vec<_> = images
            .map(|image| (image, (image.size_bytes as f64 * share(image.nodes)) as i64))
            .collect();
        if images.is_empty() {
            return None;
        }

        Some(Box::new(move |node| {
            let present = images.iter().filter(|(image, _)| image.is_on(node.id));
            let present_bytes = present.fold(0, |sum: i64, (_, bytes)| sum.saturating_add(*bytes));
            SCORE_MAX * (present_bytes.clamp(BYTES_MIN, most) - BYTES_MIN) / (most - BYTES_MIN)
        }))
    }
}

/// The image name with a tag, as in the node's status.
fn normalized(image: &str) -> String {
    if image.rfind(':') > image.rfind('/') {
        image.to_owned()
    } else {
        format!("{image}:latest")
    }
}
