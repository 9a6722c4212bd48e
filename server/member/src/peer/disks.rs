//! Fetches the reports on the peers' disks.
//!
//! A report is metadata of the reply to `Ping`. A member asks on its
//! own connection to the listed URL, so a copy of a peer cannot report in that peer's name.

use std::convert::Infallible;

use quorate_logic::replica::{DiskReport, Rating, Syncs};
use quorate_proto::quoratepb::peer_client::PeerClient;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

use super::{beat, reports};
use crate::runtime::handle::Handle;

/// The value is a list of numbers. A later release may append more.
const REPORT_KEY: &str = "quorate-disk";
/// The position of a rating is its number.
const RATINGS: [Rating; 4] = [Rating::Normal, Rating::Suspect, Rating::Slow, Rating::Shedding];

/// Asks a peer for its reports, for as long as the connection lasts.
pub(super) async fn fetch(
    mut client: PeerClient<Channel>,
    peer_id: u64,
    handle: &Handle,
) -> Infallible {
    loop {
        if handle.disks().wants_report(peer_id)
            && let Ok(reply) = reports::ping(&mut client, peer_id, handle).await
            && let Some(report) = read(reply.metadata())
        {
            handle.disks().receive(peer_id, report);
        }
        beat::next().await;
    }
}

pub(super) fn write(report: DiskReport, metadata: &mut MetadataMap) {
    let DiskReport { serial, syncs: Syncs { count, time_us, bytes }, rating, is_low } = report;
    let rating = RATINGS.iter().position(|it| *it == rating).expect("all ratings are listed");
    let text = format!("{serial} {count} {time_us} {bytes} {rating} {}", u8::from(is_low));
    metadata.insert(REPORT_KEY, text.parse().expect("the text is ASCII"));
}

fn read(metadata: &MetadataMap) -> Option<DiskReport> {
    let mut words = metadata.get(REPORT_KEY)?.to_str().ok()?.split(' ');
    let mut next = || words.next()?.parse::<u64>().ok();
    Some(DiskReport {
        serial: next()?,
        syncs: Syncs { count: next()?, time_us: next()?, bytes: next()? },
        rating: *RATINGS.get(usize::try_from(next()?).ok()?)?,
        is_low: next()? != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_reports_are_read() {
        let syncs = Syncs { count: 2, time_us: 3, bytes: 4 };
        let report = DiskReport { serial: 1, syncs, rating: Rating::Slow, is_low: true };
        let mut metadata = MetadataMap::new();
        assert_eq!(read(&metadata), None);
        write(report, &mut metadata);
        assert_eq!(metadata.get(REPORT_KEY).unwrap(), "1 2 3 4 2 1");
        for (text, expected) in [
            ("1 2 3 4 2 1", Some(report)),
            ("1 2 3 4 2 1 more", Some(report)),
            ("1 2 3 4 2", None),
            ("1 2 3 4 9 1", None),
            ("1 -2 3 4 2 1", None),
        ] {
            metadata.insert(REPORT_KEY, text.parse().unwrap());
            assert_eq!(read(&metadata), expected, "{text}");
        }
    }
}
