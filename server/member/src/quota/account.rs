//! The rules of one quota: its limits with their margins, the writes in flight, and the rate.

use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_logic::mvcc::PrefixSums;
use tokio::sync::Notify;

use super::demand::{GrownKey, Growth};
use super::{Delay, QuotaUsage};
use crate::config::Quota;
use crate::fair::FairSemaphore;

/// Existing keys may together exceed the limit of bytes by this part of it.
const MARGIN_DIVISOR: u64 = 10;
/// Each existing key may grow so much beyond that margin. Kubernetes adds about 100 bytes to delete an object.
///
/// A shared margin alone would not do: other keys may have used it up, and a new quota may be far below the usage.
pub(super) const KEY_MARGIN_BYTES: u64 = 1 << 10;

/// Further growth waits while this part of a limit is in flight.
const IN_FLIGHT_DIVISOR: u64 = 100;
/// These two limits cover all puts. A put of an existing key creates that key again if a delete overtakes the put.
pub(super) const IN_FLIGHT_PUTS_MAX: u64 = 1024;
const IN_FLIGHT_BYTES_MAX: u64 = 8 << 20;

/// An idle prefix saves up the bytes of this time.
const BURST_SECONDS: f64 = 1.0;
/// Bounds the debt. A member that catches up applies old writes all at once, which must not stall its clients for long.
const DEBT_SECONDS_MAX: f64 = 10.0;
/// The debt may always reach so many writes, because each of seven members can admit two at once.
const DEBT_WRITES_MAX: f64 = 14.0;

/// The most characters of a prefix in a refusal, which travels in a header.
const SHOWN_CHARS_MAX: usize = 200;

/// The refusal of a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{}: prefix {:?} has {usage} {unit}, the write adds {added}, and the limit is {limit}; delete keys or raise the quota",
    Self::TEXT,
    prefix.chars().take(SHOWN_CHARS_MAX).collect::<String>()
)]
pub struct QuotaExceeded {
    pub(super) prefix: String,
    unit: &'static str,
    usage: u64,
    added: u64,
    limit: u64,
}

impl QuotaExceeded {
    /// Begins each refusal. Clients of etcd know no such text, so they neither retry nor expect an alarm.
    pub(crate) const TEXT: &str = "prefix quota exceeded";
}

/// The place where the writes of one prefix wait.
pub(super) struct Gate {
    pub(super) turns: FairSemaphore,
    released: Arc<Notify>,
    reloaded: Arc<Notify>,
}

impl Gate {
    pub(super) fn wake_all(&self) {
        self.released.notify_waiters();
        self.reloaded.notify_waiters();
    }
}

pub(super) struct QuotaAccount {
    pub(super) quota: Quota,
    pub(super) gate: Arc<Gate>,
    pub(super) refused_writes: u64,
    pub(super) delayed_writes: u64,
    in_flight: Growth,
    /// Whether a write waits for the end of a reservation.
    is_awaited: bool,
    /// By the hash of the key. Empty unless the prefix is full.
    key_margins: HashMap<u64, KeyMargin>,
    /// Turns the written bytes of the present tally into those since the quota was first loaded. It may wrap.
    written_offset: u64,
    /// `None` before the first write, so the entries that a start replays cost nothing.
    bucket: Option<Bucket>,
    /// The largest write since the prefix last had no debt and nothing in flight.
    large_write_bytes: u64,
}

/// The own margin of a key. It holds sizes instead of a sum, so a repeated put after a failed compare spends nothing.
struct KeyMargin {
    /// The size up to which the key may grow.
    bytes_max: u64,
    /// The largest size that the key had, or that this margin has allowed.
    known_bytes: u64,
}

impl KeyMargin {
    fn new(key_bytes: u64) -> Self {
        Self { bytes_max: key_bytes + KEY_MARGIN_BYTES, known_bytes: key_bytes }
    }

    fn admits(&mut self, grown: &GrownKey) -> bool {
        // Growth within the shared margin, or through another member, spends none of this margin.
        self.bytes_max += grown.bytes_before.saturating_sub(self.known_bytes);
        let fits = grown.bytes_after <= self.bytes_max;
        let allowed_bytes = if fits { grown.bytes_after } else { grown.bytes_before };
        self.known_bytes = self.known_bytes.max(allowed_bytes);
        fits
    }
}

/// A token bucket that pays for applied puts. So it covers the writes of all members, and no write that fails.
struct Bucket {
    /// Negative for a debt.
    balance_bytes: f64,
    written_bytes: u64,
    updated: Instant,
}

impl QuotaAccount {
    pub(super) fn new(quota: Quota) -> Self {
        let turns = FairSemaphore::new(1);
        Self {
            quota,
            gate: Arc::new(Gate { turns, released: Arc::default(), reloaded: Arc::default() }),
            refused_writes: 0,
            delayed_writes: 0,
            in_flight: Growth::default(),
            is_awaited: false,
            key_margins: HashMap::new(),
            written_offset: 0,
            bucket: None,
            large_write_bytes: 0,
        }
    }

    /// Takes over the state of the same prefix before a reload. The sums are those of the former and the new tally.
    pub(super) fn continue_from(
        &mut self,
        former: Self,
        former_sums: PrefixSums,
        sums: PrefixSums,
    ) {
        let written_offset = former.written_bytes(former_sums).wrapping_sub(sums.written_bytes);
        let has_same_rate =
            former.quota.written_bytes_per_second == self.quota.written_bytes_per_second;
        let bucket = former.bucket.filter(|_| has_same_rate);
        *self = Self { quota: std::mem::take(&mut self.quota), written_offset, bucket, ..former };
    }

    pub(super) fn usage(&self, sums: PrefixSums) -> QuotaUsage {
        QuotaUsage {
            quota: self.quota.clone(),
            sums: PrefixSums { written_bytes: self.written_bytes(sums), ..sums },
            refused_writes: self.refused_writes,
            delayed_writes: self.delayed_writes,
        }
    }

    fn written_bytes(&self, sums: PrefixSums) -> u64 {
        sums.written_bytes.wrapping_add(self.written_offset)
    }

    /// Returns the refusal of a branch that adds `growth`, and makes `grown_keys` larger. Spends their margins if needed.
    pub(super) fn refusal(
        &mut self,
        sums: PrefixSums,
        growth: Growth,
        grown_keys: &[GrownKey],
    ) -> Option<QuotaExceeded> {
        let is_within_limit = self.quota.live_bytes.is_none_or(|limit| sums.live_bytes <= limit);
        if is_within_limit && !self.key_margins.is_empty() {
            self.key_margins = HashMap::new();
        }
        if self.quota.warns_only || self.fits(sums, growth) {
            return None;
        }
        if growth.new_keys == 0 && self.fits_key_margins(grown_keys) {
            return None;
        }
        let prefix = self.quota.prefix.clone();
        if self.fits_keys(sums, growth) {
            let limit = self.quota.live_bytes?;
            let added = growth.live_bytes;
            return Some(QuotaExceeded {
                prefix,
                unit: "bytes",
                usage: sums.live_bytes,
                added,
                limit,
            });
        }
        let limit = self.quota.keys?;
        Some(QuotaExceeded {
            prefix,
            unit: "keys",
            usage: sums.keys,
            added: growth.new_keys,
            limit,
        })
    }

    fn fits(&self, sums: PrefixSums, growth: Growth) -> bool {
        self.fits_keys(sums, growth) && self.fits_bytes(sums, growth)
    }

    fn fits_keys(&self, sums: PrefixSums, growth: Growth) -> bool {
        let Some(limit) = self.quota.keys else { return true };
        growth.new_keys == 0 || sums.keys + growth.new_keys <= limit
    }

    fn fits_bytes(&self, sums: PrefixSums, growth: Growth) -> bool {
        let Some(limit) = self.quota.live_bytes else { return true };
        let margin = if growth.new_keys == 0 { limit / MARGIN_DIVISOR } else { 0 };
        growth.live_bytes == 0 || sums.live_bytes + growth.live_bytes <= limit + margin
    }

    fn fits_key_margins(&mut self, grown_keys: &[GrownKey]) -> bool {
        let prefix = self.quota.prefix.as_bytes();
        grown_keys.iter().filter(|grown| grown.key.starts_with(prefix)).all(|grown| {
            let hash = self.key_margins.hasher().hash_one(&grown.key);
            let margin = self.key_margins.entry(hash).or_insert(KeyMargin::new(grown.bytes_before));
            margin.admits(grown)
        })
    }

    /// Returns the reason why a write has to wait. `paid` has the gates of the rates that it has waited for.
    pub(super) fn delay(
        &mut self,
        sums: PrefixSums,
        growth: Growth,
        paid: &[Arc<Gate>],
        now: Instant,
    ) -> Option<Delay> {
        if self.quota.warns_only {
            return None;
        }
        let is_paid = |gate| paid.iter().any(|paid| Arc::ptr_eq(paid, gate));
        let repayment = self.repayment(sums, now).filter(|_| !is_paid(&self.gate));
        let signal = if repayment.is_some() {
            &self.gate.reloaded
        } else if self.is_crowded(sums, growth) {
            self.is_awaited = true;
            &self.gate.released
        } else {
            return None;
        };
        let signal = Arc::clone(signal).notified_owned();
        Some(Delay { gate: Arc::clone(&self.gate), cost: growth.written_bytes, signal, repayment })
    }

    /// Returns whether a write has to wait for the writes in flight. Without any, this is always false.
    fn is_crowded(&self, sums: PrefixSums, growth: Growth) -> bool {
        let Growth { puts, written_bytes, new_keys, live_bytes } = self.in_flight;
        let fills_window = |in_flight: u64, limit: Option<u64>| {
            in_flight > 0 && limit.is_some_and(|limit| in_flight * IN_FLIGHT_DIVISOR >= limit)
        };
        let has_many_puts = puts >= IN_FLIGHT_PUTS_MAX || written_bytes >= IN_FLIGHT_BYTES_MAX;
        let has_many_keys = growth.new_keys > 0 && fills_window(new_keys, self.quota.keys);
        let has_many_bytes =
            growth.live_bytes > 0 && fills_window(live_bytes, self.quota.live_bytes);
        let expected = PrefixSums {
            keys: sums.keys + new_keys,
            live_bytes: sums.live_bytes + live_bytes,
            ..sums
        };
        let depends_on_others = self.fits(sums, growth) && !self.fits(expected, growth);
        has_many_puts || has_many_keys || has_many_bytes || depends_on_others
    }

    /// Returns the time until the rate has paid for all applied and reserved writes, or `None` if it has.
    fn repayment(&mut self, sums: PrefixSums, now: Instant) -> Option<Duration> {
        let rate = self.quota.written_bytes_per_second? as f64;
        let written_bytes = self.written_bytes(sums);
        let burst_bytes = rate * BURST_SECONDS;
        let debt_bytes_max =
            (rate * DEBT_SECONDS_MAX).max(self.large_write_bytes as f64 * DEBT_WRITES_MAX);
        let full = Bucket { balance_bytes: burst_bytes, written_bytes, updated: now };
        let bucket = self.bucket.get_or_insert(full);
        let earned_bytes = rate * now.saturating_duration_since(bucket.updated).as_secs_f64();
        let spent_bytes = written_bytes.saturating_sub(bucket.written_bytes) as f64;
        let balance_bytes =
            (bucket.balance_bytes + earned_bytes - spent_bytes).clamp(-debt_bytes_max, burst_bytes);
        *bucket = Bucket { balance_bytes, written_bytes, updated: now.max(bucket.updated) };
        let debt_bytes = self.in_flight.written_bytes as f64 - balance_bytes;
        (debt_bytes > 0.0).then(|| Duration::from_secs_f64(debt_bytes / rate))
    }

    /// Lets a write pass. Returns whether the caller has to [`QuotaAccount::release`] it.
    pub(super) fn admit(&mut self, sums: PrefixSums, growth: Growth, now: Instant) -> bool {
        if self.quota.warns_only {
            self.refused_writes += u64::from(!self.fits(sums, growth));
            self.delayed_writes += u64::from(self.repayment(sums, now).is_some());
            return false;
        }
        self.in_flight = self.in_flight.with(growth, u64::saturating_add);
        let has_debt = self.bucket.as_ref().is_some_and(|bucket| bucket.balance_bytes < 0.0);
        let is_alone = self.in_flight == growth && !has_debt;
        let former_bytes = if is_alone { 0 } else { self.large_write_bytes };
        self.large_write_bytes = growth.written_bytes.max(former_bytes);
        true
    }

    pub(super) fn release(&mut self, growth: Growth) {
        // The account is younger than the reservation if two reloads have removed and added its prefix.
        self.in_flight = self.in_flight.with(growth, u64::saturating_sub);
        if std::mem::take(&mut self.is_awaited) {
            self.gate.released.notify_waiters();
        }
    }
}
