//! The archiver follows etcd, and its archive restores to Quorate.

#[path = "../process/backup/archive/fixture.rs"]
#[allow(dead_code)] // The other target uses the rest.
mod fixture;

use anyhow::Context as _;

use self::fixture::{Fixture, ctl};
use crate::{Outcome, etcd};

#[test]
fn archive_of_etcd_restores_exactly() -> Outcome {
    // The small limit makes etcd split the range delete into fragments.
    let it = Fixture::start(&etcd()?.with(&["--max-request-bytes=200000"]))?;
    it.ctl("user add reader --no-password")?;
    it.put("old", "before the base")?;
    let archiver = it.followed()?;
    let lease = it.ctl("lease grant 7000")?.split(' ').nth(1).context("no ID")?.to_owned();
    it.ctl(&format!("put leased value --lease={lease}"))?;
    let timeline = it.wait(|_| true)?.timeline;
    it.put_archived("first")?;
    archiver.stop()?;
    let mut full = 0;
    for key in 0..50 {
        full = it.put(&format!("long/{key}/{}", "k".repeat(100_000)), "value")?;
    }
    it.ctl("del long/ --prefix")?;
    let _archiver = it.follow(&[])?;
    assert_eq!(it.wait(|range| range.to_revision == full + 1)?.timeline, timeline);

    it.assert_restores(&[&format!("--to-revision={full}")], full)?;
    let (restored, _) = it.assert_restores(&[], full + 1)?;
    assert!(ctl(&restored, &format!("lease timetolive {lease}"), &[])?.contains("TTL(7000s)"));
    assert_eq!(ctl(&restored, "user list", &[])?, "reader\n");
    Ok(())
}
