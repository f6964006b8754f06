//! Image garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use skep_cri::v1;

use crate::context::Context;

/// An image that was pulled a moment ago is about to be used.
const AGE_MIN: Duration = Duration::from_mins(2);

/// When each image was first seen and last used, by its id.
#[derive(Debug, Default)]
pub(super) struct Images(BTreeMap<String, Times>);

#[derive(Clone, Copy, Debug)]
struct Times {
    seen: Timestamp,
    used: Option<Timestamp>,
}

impl Images {
    /// Removes expired images, and the least recently used ones until enough bytes are free.
    /// Returns the bytes freed.
    ///
    /// # Errors
    /// The runtime does not respond.
    pub(super) async fn free(
        &mut self,
        context: &Context,
        bytes: u64,
    ) -> Result<u64, skep_cri::Error> {
        let mut freed = 0;
        for image in self.unused(context).await? {
            if freed >= bytes
                && !self.is_expired(
                    &image.id,
                    context.options.eviction.image_age_max,
                    skep_wallclock::now(),
                )
            {
                continue;
            }
            let spec = v1::ImageSpec {
                image: image.id.clone(),
                ..v1::ImageSpec::default()
            };
            match context
                .cri
                .remove_image(v1::RemoveImageRequest { image: Some(spec) })
                .await
            {
                Ok(_) => {
                    freed += image.size;
                    let names = image.repo_tags.join(" ");
                    tracing::info!(image = names, bytes = image.size, "unused image removed");
                }
                Err(error) => {
                    tracing::warn!(image = image.id, %error, "failed to remove unused image");
                }
            }
        }
        Ok(freed)
    }

    fn is_expired(&self, id: &str, age_max: Option<Duration>, now: Timestamp) -> bool {
        let age = self.0.get(id).and_then(|times| {
            now.duration_since(times.used.unwrap_or(times.seen))
                .try_into()
                .ok()
        });
        age.zip(age_max)
            .is_some_and(|(age, most): (Duration, _)| age > most)
    }

    /// Records which images are used, and returns the others, the oldest first.
    async fn unused(&mut self, context: &Context) -> Result<Vec<v1::Image>, skep_cri::Error> {
        let images = context
            .cri
            .list_images(v1::ListImagesRequest::default())
            .await?
            .images;
        let containers = context
            .cri
            .list_containers(v1::ListContainersRequest::default())
            .await?
            .containers;
        let used = containers
            .into_iter()
            .flat_map(|container| [container.image_ref, container.image_id])
            .collect();
        Ok(self.sort(
            images,
            &used,
            &context.options.eviction.kept_images,
            skep_wallclock::now(),
        ))
    }

    fn sort(
        &mut self,
        mut images: Vec<v1::Image>,
        used: &BTreeSet<String>,
        kept: &[String],
        now: Timestamp,
    ) -> Vec<v1::Image> {
        self.0
            .retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in &images {
            let times = self.0.entry(image.id.clone()).or_insert(Times {
                seen: now,
                used: None,
            });
            if used.contains(&image.id) {
                times.used = Some(now);
            }
        }
        let times = |image: &v1::Image| {
            self.0.get(&image.id).copied().unwrap_or(Times {
                seen: now,
                used: None,
            })
        };
        images.retain(|image| {
            let is_kept = image.pinned || image.repo_tags.iter().any(|tag| kept.contains(tag));
            let is_old = !crate::clock::is_within(times(image).seen, AGE_MIN, now);
            !is_kept && is_old && !used.contains(&image.id)
        });
        images.sort_by_key(|image| {
            let times = times(image);
            (times.used, times.seen)
        });
        images
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_unused_image_goes_first() {
        let image = |id: &str| v1::Image {
            id: id.to_owned(),
            repo_tags: vec![format!("r/{id}:1")],
            pinned: id == "pinned",
            ..v1::Image::default()
        };
        let all = || ["pinned", "kept", "a", "b", "c"].map(image).to_vec();
        let mut images = Images::default();
        let kept = ["r/kept:1".to_owned()];
        let mut unused = |used: &[&str], minute: i64| -> Vec<String> {
            let used = used.iter().map(|id| (*id).to_owned()).collect();
            let now = Timestamp::from_second(60 * minute).unwrap();
            images
                .sort(all(), &used, &kept, now)
                .into_iter()
                .map(|image| image.id)
                .collect()
        };
        assert!(unused(&["a"], 0).is_empty(), "all are new");
        assert_eq!(unused(&["b"], 2), ["c", "a"]);
        assert_eq!(unused(&[], 3), ["c", "a", "b"]);
        let now = Timestamp::from_second(240).unwrap();
        let expired = |age_max| ["a", "b", "c"].map(|id| images.is_expired(id, age_max, now));
        assert_eq!(
            [expired(None), expired(Some(Duration::from_mins(3)))],
            [[false; 3], [true, false, true]]
        );
    }
}
