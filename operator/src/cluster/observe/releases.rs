//! Finds out whether the members or the backup Jobs have a release that the operator no longer supports.
//! [`release`](crate::cluster::decide::release) says what follows from that.

use std::collections::BTreeMap;

use crate::api::reasons;
use crate::api::v1alpha1::Image;
use crate::backup::settings;
use crate::cluster::decide::release::{NO_TAG, Releases};
use crate::cluster::state::{JobRelease, Observation, Subject};
use crate::values::{OLDEST_SUPPORTED, Version, named_release, tag_of, version};

/// Stands for the release of members that respond as 0.8 or older does, if neither they nor their tag say more.
const UNKNOWN: Version = (0, 0);

/// Completes an observation that has the members' responses. `own_image` is the operator's default for members.
pub(crate) fn add(subject: &Subject, own_image: &Image, seen: &mut Observation) {
    let Subject { object, children, cluster } = subject;
    let image = &cluster.spec.pods.image;
    let releases = gather(subject, own_image, seen);
    let tag = tag_of(&image.reference()).unwrap_or_else(|| NO_TAG.to_owned());
    let desired = (!cluster.desired.is_refused).then_some(tag.as_str());
    let observed = &mut seen.observed;
    observed.risks.old_tag = releases.old_tag(observed, desired);
    let templates = Vec::from_iter(children.template_tags().into_iter().flatten());
    observed.changes.needs_full_stop = releases.needs_full_stop(observed, &templates, &tag);

    // A Job reports no release, and the members say nothing about the other tags of another repository.
    let job_image = settings::image(object);
    let job_tag = tag_of(&job_image.reference()).unwrap_or_else(|| NO_TAG.to_owned());
    let looks_old = named_release(&job_tag) < OLDEST_SUPPORTED;
    let is_old = match job_image.repository == image.repository || job_tag == tag {
        true => releases.is_old(&job_tag),
        false => looks_old && job_image.reference() != own_image.reference(),
    };
    seen.job_release = if is_old {
        JobRelease::Old(job_tag)
    } else if looks_old || releases.has_own_numbers {
        JobRelease::OwnNumbers
    } else {
        JobRelease::Supported
    };
}

/// Combines the evidence. A response overrules the notes on the PVCs, because a tag such as `latest` moves on.
fn gather(subject: &Subject, own_image: &Image, seen: &Observation) -> Releases {
    let Subject { object, children, cluster } = subject;
    let mut reported = BTreeMap::new();
    let mut unknown = Vec::new();
    for (ordinal, release) in &seen.stores.releases {
        let tag = seen.observed.pods.get(ordinal).and_then(|pod| pod.tag.as_deref());
        let tag = tag.unwrap_or(NO_TAG).to_owned();
        match *release {
            Some(release) => {
                let lowest = reported.entry(tag).or_insert(release);
                *lowest = release.min(*lowest);
            }
            None if version(&tag).is_none() => unknown.push((tag, UNKNOWN)),
            None => {}
        }
    }
    let has_response = !reported.is_empty();
    let is_own = cluster.spec.pods.image.reference() == own_image.reference();
    let own_tag = tag_of(&own_image.reference()).filter(|_| is_own);

    // A later entry replaces an earlier one.
    let mut by_tag = BTreeMap::from_iter(unknown);
    by_tag.extend(own_tag.map(|tag| (tag, OLDEST_SUPPORTED)));
    by_tag.extend(children.noted_releases());
    by_tag.extend(reported);
    let mut releases = Releases::new(by_tag);

    // After the loss of all PVCs only the status remembers the user's own numbers, and the restore must not be refused.
    let mut conditions = object.status.iter().flat_map(|status| &status.conditions);
    releases.has_own_numbers |=
        !has_response && conditions.any(|found| found.reason == reasons::OWN_NUMBERS);
    releases
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::keys::RELEASE_ANNOTATION;
    use crate::cluster::children::Children;
    use crate::cluster::manifests::tests::object;
    use crate::cluster::prepare::validate::{Limits, validate};
    use crate::cluster::status::tests::outdated;

    const NEW: Version = OLDEST_SUPPORTED;

    /// Returns a cluster whose spec has this tag, and these settings for its Jobs.
    fn subject(tag: &str, jobs: Value) -> Subject {
        let mut object = object();
        object.spec.pods.image = Image::parse(&format!("mine:{tag}")).unwrap();
        object.spec.jobs = serde_json::from_value(jobs).unwrap();
        let cluster = validate(&object, Limits::default());
        Subject { object, children: Children::default(), cluster }
    }

    /// Returns the old tag of the members, and the verdict on the Jobs. All pods have the tag `running`.
    fn verdict(
        subject: &Subject,
        running: &str,
        responses: &[Option<Version>],
    ) -> (Option<String>, JobRelease) {
        let mut seen = Observation { observed: outdated(), ..Observation::default() };
        seen.observed.pods.values_mut().for_each(|pod| pod.tag = Some(running.to_owned()));
        seen.stores.releases = (0..).zip(responses.iter().copied()).collect();
        add(subject, &Image::parse("mine:0.2.7").unwrap(), &mut seen);
        (seen.observed.risks.old_tag, seen.job_release)
    }

    #[test]
    fn members_overrule_their_tag() {
        for (tag, responses, is_old) in [
            ("0.7.3", &[][..], true),
            ("v0.7.3", &[Some((0, 7))], true),
            ("0.8.0", &[], false),
            ("0.8.0", &[None], false),
            ("0.10.0", &[Some(NEW)], false),
            ("latest", &[], false),
            ("latest", &[Some(NEW), None], false),
            ("latest", &[Some(NEW), Some((0, 7))], true),
            ("latest", &[None], true),
            ("0.1.0", &[Some(NEW)], false),
            ("2.3", &[Some((0, 5))], true),
            // This is the operator's own image.
            ("0.2.7", &[], false),
            ("0.2.7", &[Some((0, 2))], true),
        ] {
            let (members, jobs) = verdict(&subject(tag, Value::Null), tag, responses);
            assert_eq!(members.as_deref(), is_old.then_some(tag), "{tag} {responses:?}");
            assert_eq!(matches!(jobs, JobRelease::Old(_)), is_old, "{tag} {responses:?}");
        }
    }

    #[test]
    fn image_without_a_tag_is_judged_by_its_members() {
        for (release, is_old) in [((0, 5), true), (NEW, false)] {
            let mut seen = Observation { observed: outdated(), ..Observation::default() };
            seen.stores.releases.insert(0, Some(release));
            add(&subject("latest", Value::Null), &Image::default(), &mut seen);
            assert_eq!(seen.observed.risks.old_tag.is_some(), is_old);
        }
    }

    #[test]
    fn desired_tag_counts_unless_it_is_refused_or_an_own_number() {
        let mut going_back = subject("0.7.0", Value::Null);
        assert_eq!(verdict(&going_back, "0.8.0", &[Some(NEW)]).0.as_deref(), Some("0.7.0"));
        assert_eq!(verdict(&going_back, "0.6.0", &[Some(NEW)]), (None, JobRelease::OwnNumbers));
        going_back.cluster.desired.is_refused = true;
        assert_eq!(verdict(&going_back, "0.9.0", &[Some(NEW)]).0, None);
    }

    #[test]
    fn silent_members_keep_their_noted_release() {
        let noted = |tag: &str, note: &str| {
            let claim = json!({"metadata": {"annotations": {RELEASE_ANNOTATION: note}}});
            let mut subject = subject(tag, Value::Null);
            subject.children.claims.push(serde_json::from_value(claim).unwrap());
            subject
        };
        assert_eq!(verdict(&noted("0.1.0", "0.8 0.1.0"), "0.1.0", &[]).0, None);
        let moving = noted("latest", "0.7 latest");
        assert!(verdict(&moving, "latest", &[]).0.is_some());
        assert_eq!(verdict(&moving, "latest", &[Some(NEW)]), (None, JobRelease::Supported));
    }

    #[test]
    fn status_remembers_own_numbers_until_a_member_denies_them() {
        let mut subject = subject("0.1.0", Value::Null);
        let condition = json!({
            "type": "OldRelease", "status": "False", "reason": "OwnNumbers", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        subject.object.status = serde_json::from_value(json!({"conditions": [condition]})).unwrap();
        assert_eq!(verdict(&subject, "0.1.0", &[]), (None, JobRelease::OwnNumbers));
        assert!(verdict(&subject, "0.1.0", &[Some((0, 1))]).0.is_some());
    }

    #[test]
    fn image_of_the_jobs_has_only_its_tag() {
        let old = || JobRelease::Old("0.5.0".to_owned());
        for (running, image, expected) in [
            ("0.9.0", json!({"tag": "0.5.0"}), old()),
            ("0.9.0", json!({"tag": "0.8.0"}), JobRelease::Supported),
            ("0.9.0", json!({"tag": "latest"}), JobRelease::Supported),
            ("0.1.0", json!({"tag": "0.5.0"}), JobRelease::OwnNumbers),
            ("0.1.0", json!({"repository": "mirror"}), JobRelease::OwnNumbers),
            ("0.1.0", json!({"repository": "other", "tag": "0.5.0"}), old()),
        ] {
            let subject = subject(running, json!({"image": image}));
            assert_eq!(verdict(&subject, running, &[Some(NEW)]), (None, expected), "{image}");
        }
    }
}
