//! Reads and writes IDs, quantities, durations, versions, names and hashes.

use std::fmt;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use quorate_proto::shell::shell_word;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::api::v1alpha1::Image;

/// The number at the end of the name of a member's pod or PVC.
pub(crate) type Ordinal = u32;

/// ID of a member or a cluster. It prints as `etcdctl` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Id(pub u64);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl std::str::FromStr for Id {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

/// Returns the value of a quantity like `8Gi` or `500m`.
pub(crate) fn number(quantity: &Quantity) -> Option<f64> {
    const UNITS: [(&str, f64); 13] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("Pi", 1_125_899_906_842_624.0),
        ("k", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("P", 1e15),
        ("E", 1e18),
        ("m", 1e-3),
        ("", 1.0),
    ];
    let text = quantity.0.trim();
    let (number, factor) =
        UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(unit)?, factor)))?;
    Some(number.parse::<f64>().ok()? * factor)
}

/// Returns the bytes of a quantity like `8Gi`, `1.5G` or `1000`.
pub(crate) fn bytes(quantity: &Quantity) -> Option<u64> {
    // In binary, 8.3 times a billion is slightly more than 8,300 million.
    let total = (number(quantity)? - 1e-3).ceil();
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the range is checked"
    )]
    (0.0..1e18).contains(&total).then_some(total as u64)
}

/// Writes bytes with the largest unit that divides them.
pub(crate) fn quantity(bytes: u64) -> String {
    let units = ["", "Ki", "Mi", "Gi", "Ti"];
    let (mut number, mut unit) = (bytes, 0);
    while number > 0 && number.is_multiple_of(1024) && unit + 1 < units.len() {
        number /= 1024;
        unit += 1;
    }
    format!("{number}{}", units[unit])
}

/// Returns the text as one word of a shell. A text with a NUL names nothing, so it becomes the empty word.
pub(crate) fn quote(text: &str) -> String {
    shell_word(text.as_bytes()).unwrap_or_else(|| "''".to_owned())
}

pub(crate) fn is_quantity(Quantity(text): &Quantity) -> bool {
    let number = text.trim().trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let units =
        ["", "n", "u", "m", "k", "M", "G", "T", "P", "E", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    units.contains(&&text.trim()[number.len()..])
        && number.parse::<f64>().is_ok_and(|number| number >= 0.0)
}

pub(crate) fn duration(text: &str) -> Option<Duration> {
    let parsed: kube::core::Duration = text.parse().ok()?;
    (!parsed.is_negative()).then(|| parsed.into())
}

/// Major and minor version.
pub(crate) type Version = (u32, u32);

/// The oldest release that the operator supports in members and Jobs. `cluster::decide::release` protects older ones.
pub(crate) const OLDEST_SUPPORTED: Version = (0, 8);

/// Returns the release that a tag claims. [`OLDEST_SUPPORTED`] also stands for later releases, and for a tag without one.
pub(crate) fn named_release(tag: &str) -> Version {
    version(tag).map_or(OLDEST_SUPPORTED, |named| named.min(OLDEST_SUPPORTED))
}

/// Says that a tag has an unsupported release.
pub(crate) fn too_old(tag: &str) -> String {
    let (major, minor) = OLDEST_SUPPORTED;
    format!("the image with the tag {tag} is older than release {major}.{minor}")
}

/// Returns whether `to` is later than the version that follows `from`.
pub(crate) fn skips(from: Version, to: Version) -> bool {
    let (major, minor) = from;
    to > (major, minor.saturating_add(1)) && to != (major.saturating_add(1), 0)
}

/// Reads a tag like `1.2.3` or `v1.2`. Other tags name no version.
pub(crate) fn version(tag: &str) -> Option<Version> {
    let mut numbers = tag.strip_prefix('v').unwrap_or(tag).split(['.', '-', '+']);
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns whether an image may have what the release `first` has introduced. A tag without a version may have anything.
pub(crate) fn may_be_at_least(image: &Image, first: Version) -> bool {
    image.tag.as_deref().and_then(version).is_none_or(|release| release >= first)
}

/// Returns why a cluster cannot run the version of a tag.
///
/// The members of a cluster may differ by one minor version. Once all of them run a version, their data may need it.
pub(crate) fn refuse_version(tag: &str, cluster: Version) -> Option<String> {
    let (major, minor) = cluster;
    let wanted = version(tag)?;
    if wanted < cluster {
        return Some(format!(
            "image.tag {tag} is older than {major}.{minor}, the oldest version that the cluster can run; set a tag of \
             {major}.{minor}, or restore a backup into a new cluster, which then lacks the writes since that backup"
        ));
    }
    let next = minor.saturating_add(1);
    skips(cluster, wanted).then(|| {
        format!(
            "image.tag {tag} skips a version, because the cluster has {major}.{minor}; update to {major}.{next} first, \
             or set `hibernated: true` until all pods are gone, because a stopped cluster may skip versions"
        )
    })
}

/// Returns the tag in the reference of an image.
pub(crate) fn tag_of(image: &str) -> Option<String> {
    // The part before the last slash may have a port.
    let name = image.split('@').next()?.rsplit('/').next()?;
    Some(name.split_once(':')?.1.to_owned())
}

/// Returns whether a text is a lowercase DNS name, as the names of objects are.
pub(crate) fn is_object_name(name: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let is_label = |label: &str| {
        !label.is_empty() && label.trim_matches('-') == label && label.bytes().all(is_allowed)
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

/// Returns ten hexadecimal digits. Existing objects carry such hashes, so the function never changes.
pub(crate) fn hash(value: &Value) -> String {
    hex::encode(&Sha256::digest(value.to_string())[..5])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_read_as_kubernetes_does() {
        let cases = [
            ("8Gi", 8 << 30),
            ("1.5G", 1_500_000_000),
            ("17", 17),
            ("8.3G", 8_300_000_000),
            ("1e3", 1000),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(&Quantity(text.to_owned())), Some(expected), "{text}");
        }
        assert_eq!(bytes(&Quantity("8 apples".to_owned())), None);
    }
}
