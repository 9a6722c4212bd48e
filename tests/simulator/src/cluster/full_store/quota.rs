//! The steps that change the quota of the store.

use std::sync::atomic::Ordering::Relaxed;

use super::promise::Settings;
use crate::cluster::run::Run;
use crate::invariants::Violation;

impl Run {
    /// Gives all members another quota, either by a restart or by their files. The same promises hold after both.
    pub(super) fn set_quota(&mut self, quota_bytes: u64) -> Result<(), Violation> {
        if self.rng.percent(50) {
            return self.restart_all(quota_bytes, |_| true);
        }
        let settings = Settings { quota_bytes, ..self.promise().settings() };
        self.traffic.record.trace.line(format_args!("all quota files change to {settings:?}"));
        let promise = &mut self.store().promise;
        promise.change_settings(settings);
        if promise.size().put_bytes > settings.far_above_bytes() {
            promise.suspend();
        }
        for machine in &mut self.machines {
            machine.node.member.plan_mut().quota_bytes = Some(quota_bytes);
            if let Some(process) = &mut machine.process {
                process.check_free_space();
                process.handle.configure_quota(quota_bytes, true);
            }
        }
        self.await_step("the quota counts on all members", |run| {
            let mut processes = run.machines.iter().filter_map(|machine| machine.process.as_ref());
            processes.all(|process| {
                process.handle.status().sizes.quota_bytes.load(Relaxed).unsigned_abs()
                    == quota_bytes
            })
        })
    }

    /// Restarts one member with a quota of its own.
    pub(super) fn restart_with_quota(
        &mut self,
        at: usize,
        quota_bytes: u64,
    ) -> Result<(), Violation> {
        self.stop(at)?;
        self.machines[at].node.member.plan_mut().quota_bytes = Some(quota_bytes);
        self.await_step("the member serves", |run| {
            run.machines[at].is_ready && run.leader().is_ok()
        })
    }
}
