//! Shares the time of a client thread between its connections.
//!
//! tokio runs tasks in the order in which they wake. A connection with 500 calls would get 500 polls for each poll of a
//! quiet connection, and each of its polls may be long. So all tasks of a connection draw on one [`Share`]:
//!
//! 1. Each poll of a task costs the CPU time that it took.
//! 2. A connection without credit lets its tasks wait, in the order in which they woke.
//! 3. A connection that has spent some credit queues for a refill. A quiet connection gets it before it needs it.
//! 4. The thread makes one refill at a time, in the order of a [`FairQueue`]. Between two refills it polls its sockets,
//!    and runs all tasks that have credit.
//!
//! This is deficit round robin (Shreedhar and Varghese, 1995). The thread never idles while a task waits. Tasks that
//! belong to no client, such as those of the peers, never wait here.
//!
//! Sharing has its own cost, and gains nothing while the thread keeps up. So the first polls after an idle moment are free.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use quorate_base::platform::thread_cpu_time;

use super::Account;
use crate::fair::{Client, FairQueue, Ticket};

/// The time that one refill adds.
const REFILL_NS: i64 = 250_000;
/// A connection with less credit queues for a refill. A new connection has this much, which is enough for a probe.
const CREDIT_NS: i64 = 1_000_000;
/// Each stream in the reserve has a share, which begins with the credit for one renewal.
const RESERVE_CREDIT_NS: i64 = 100_000;
/// The most that one poll costs.
const POLL_COST_MAX: Duration = Duration::from_millis(2);
/// The time of the polls between two readings of the thread's CPU time, each of which is a system call.
const READING_INTERVAL: Duration = Duration::from_micros(250);
/// The time that all connections together may spend for free after [`note_idle`].
const FREE_TIME: Duration = Duration::from_millis(1);
/// The user of all tasks that have called [`use_reserve`].
const RESERVE_USER: u64 = u64::MAX;

thread_local! {
    static SCHEDULER: Arc<Scheduler> = Arc::default();
    /// The task that is being polled has called [`use_reserve`].
    static WANTS_RESERVE: Cell<bool> = const { Cell::new(false) };
    /// The rest of [`FREE_TIME`].
    static FREE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CPU_CLOCK: RefCell<CpuClock> = RefCell::default();
}

/// Estimates the CPU time of the polls of one thread.
///
/// On a busy machine, the kernel interrupts some polls to run other threads for milliseconds. If the connection of such a
/// poll paid for that time, its calls would wait for several refills, and each refill follows one of every other busy
/// connection. So a few random calls would take many times longer than the rest.
#[derive(Default)]
struct CpuClock {
    last_reading: Duration,
    /// The duration of the polls since then.
    polled: Duration,
}

impl CpuClock {
    /// Returns the cost of a poll that has just taken `elapsed`. `read` returns the CPU time of the thread.
    fn cost_of(&mut self, elapsed: Duration, read: impl FnOnce() -> Duration) -> Duration {
        if self.polled + elapsed < READING_INTERVAL {
            self.polled += elapsed;
            return elapsed;
        }
        let last = std::mem::replace(self, Self { last_reading: read(), polled: Duration::ZERO });
        if self.last_reading == last.last_reading {
            // A sandbox may advance the CPU time only in steps of milliseconds. A long poll must not be cheap there.
            return elapsed;
        }
        // This includes the work between the polls, so it is an upper bound.
        let used = self.last_reading.saturating_sub(last.last_reading + last.polled);
        // A poll that has blocked the thread is not free.
        elapsed.min(used.max(READING_INTERVAL))
    }
}

/// Notes that this thread has no task to run. During a flood that never happens, because the refills are a task.
pub(super) fn note_idle() {
    FREE.set(FREE_TIME);
}

/// Moves the current task to the reserve, which has the share of a whole user. So the task no longer waits for the other
/// calls of its connection or user. A connection of HTTP/1 has no other calls, and keeps its share.
pub(crate) fn use_reserve() {
    WANTS_RESERVE.set(true);
}

/// The connections of one thread that wait for a refill.
#[derive(Default)]
struct Scheduler(Mutex<Refills>);

#[derive(Default)]
struct Refills {
    queue: FairQueue<Weak<Shared>>,
    /// A task runs [`Scheduler::refill_all`].
    is_running: bool,
}

/// The time of one connection. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Share(Arc<Shared>);

struct Shared {
    account: Account,
    is_reserve: bool,
    scheduler: Arc<Scheduler>,
    state: Mutex<State>,
}

/// While a task waits, either another task is released or the share is queued. Both end in [`Share::release_next`].
#[derive(Default)]
struct State {
    credit_ns: i64,
    /// Set while the share is queued for a refill.
    ticket: Option<Ticket>,
    /// The waiting tasks with their numbers.
    waiting: VecDeque<(u64, Waker)>,
    /// The task that was woken because it may run, and has not run yet.
    released: Option<u64>,
    last_number: u64,
}

/// One task of a share.
struct Task {
    share: Share,
    /// Set while the task waits or is released.
    number: Option<u64>,
    /// Whether the task serves the socket, and not one stream of HTTP/2.
    is_connection: bool,
}

impl Scheduler {
    fn push(self: &Arc<Self>, client: Client, share: &Share) -> Ticket {
        let mut refills = self.0.lock();
        let ticket = refills.queue.push(client, 1, Arc::downgrade(&share.0));
        if !std::mem::replace(&mut refills.is_running, true) {
            drop(refills);
            tokio::spawn(Arc::clone(self).refill_all());
        }
        ticket
    }

    async fn refill_all(self: Arc<Self>) {
        loop {
            tokio::task::yield_now().await;
            let Some(share) = self.pop() else { return };
            let Some(share) = share.upgrade().map(Share) else { continue };
            share.0.state.lock().ticket = None;
            share.add_credit(REFILL_NS);
            while share.0.state.lock().released.is_some() {
                tokio::task::yield_now().await;
            }
        }
    }

    fn pop(&self) -> Option<Weak<Shared>> {
        let mut refills = self.0.lock();
        let share = refills.queue.pop();
        refills.is_running = share.is_some();
        share
    }
}

impl Share {
    /// Returns the share of a new connection in the current thread.
    pub(crate) fn new(account: &Account) -> Self {
        Self::of(account, false)
    }

    fn of(account: &Account, is_reserve: bool) -> Self {
        let credit_ns = if is_reserve { RESERVE_CREDIT_NS } else { CREDIT_NS };
        let state = Mutex::new(State { credit_ns, ..State::default() });
        let scheduler = SCHEDULER.with(Arc::clone);
        Self(Arc::new(Shared { account: account.clone(), is_reserve, scheduler, state }))
    }

    /// Runs the task of the connection itself, and charges its polls to this share.
    pub(crate) fn run_connection<F: Future + Unpin>(
        self,
        work: F,
    ) -> impl Future<Output = F::Output> {
        Self::run_task(Task { share: self, number: None, is_connection: true }, work)
    }

    /// Runs one call, and charges its polls to this share.
    pub(crate) fn run<F: Future + Unpin>(self, work: F) -> impl Future<Output = F::Output> {
        Self::run_task(Task { share: self, number: None, is_connection: false }, work)
    }

    /// `work` is pinned by the caller. An `async fn` that pins its argument would hold the memory of each stream twice.
    fn run_task<F: Future + Unpin>(mut task: Task, mut work: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            ready!(task.poll_runnable(cx));
            WANTS_RESERVE.set(false);
            let began = Instant::now();
            let polled = work.poll_unpin(cx);
            let elapsed = began.elapsed();
            task.share
                .charge(CPU_CLOCK.with_borrow_mut(|clock| clock.cost_of(elapsed, thread_cpu_time)));
            if WANTS_RESERVE.get() && !task.is_connection && !task.share.0.is_reserve {
                task.share = Self::of(&task.share.0.account, true);
            }
            polled
        })
    }

    fn charge(&self, elapsed: Duration) {
        let free = FREE.replace(FREE.get().saturating_sub(elapsed));
        let cost = elapsed.saturating_sub(free).min(POLL_COST_MAX);
        self.add_credit(-i64::from(cost.subsec_nanos()));
    }

    fn add_credit(&self, ns: i64) {
        let mut state = self.0.state.lock();
        state.credit_ns += ns;
        self.release_next(&mut state);
        // Thousands of idle streams in the reserve must not queue before one that has work.
        let low_ns = if self.0.is_reserve { 1 } else { CREDIT_NS };
        if state.credit_ns < low_ns && state.ticket.is_none() {
            state.ticket = Some(self.0.scheduler.push(self.client(), self));
        }
    }

    fn client(&self) -> Client {
        let client = self.0.account.client();
        if self.0.is_reserve { Client { user: RESERVE_USER, ..client } } else { client }
    }

    /// Tells the budget that the member, and not the client, delays the connection. The reserve sends no large responses.
    fn begin_wait(&self) {
        if !self.0.is_reserve {
            self.0.account.begin_thread_wait();
        }
    }

    fn end_wait(&self, state: &State) {
        if !self.0.is_reserve {
            self.0.account.end_thread_wait(!state.waiting.is_empty() || state.released.is_some());
        }
    }

    /// The tasks of an evicted connection only free their memory, which must not wait.
    fn may_run(&self, state: &State) -> bool {
        state.released.is_none() && (state.credit_ns > 0 || self.0.account.is_evicted())
    }

    /// Wakes the oldest waiting task, if it may run. That task wakes the next one after its poll.
    fn release_next(&self, state: &mut State) {
        if self.may_run(state)
            && let Some((number, waker)) = state.waiting.pop_front()
        {
            state.released = Some(number);
            waker.wake();
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if let Some(ticket) = self.state.get_mut().ticket {
            self.scheduler.0.lock().queue.remove(ticket);
        }
    }
}

impl Task {
    fn poll_runnable(&mut self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.share.0.state.lock();
        match self.number {
            None if state.waiting.is_empty() && self.share.may_run(&state) => Poll::Ready(()),
            None => {
                state.last_number += 1;
                let number = state.last_number;
                // The task of a connection passes none of its calls, or it would pile up requests that have not begun.
                // A task of tokio keeps its waker for its whole life.
                state.waiting.push_back((number, cx.waker().clone()));
                self.number = Some(number);
                self.share.begin_wait();
                Poll::Pending
            }
            Some(number) if state.released == Some(number) => {
                state.released = None;
                self.number = None;
                self.share.end_wait(&state);
                Poll::Ready(())
            }
            Some(_) => Poll::Pending,
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let Some(own) = self.number else { return };
        let mut state = self.share.0.state.lock();
        state.released.take_if(|number| *number == own);
        state.waiting.retain(|(number, _)| *number != own);
        self.share.end_wait(&state);
        self.share.release_next(&mut state);
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;
    use crate::net::ClientMemory;

    /// Starts tasks, and records the order in which they run.
    #[derive(Default)]
    struct Tasks {
        running: JoinSet<()>,
        order: Arc<Mutex<Vec<&'static str>>>,
    }

    fn connect(user: &str) -> Share {
        let account = ClientMemory::new(usize::MAX).open("").0.account();
        account.note_user(user);
        Share::new(&account)
    }

    impl Tasks {
        /// Each task takes the most time that a poll can cost, so a busy machine does not change its cost.
        fn flood(&mut self, share: &Share, name: &'static str, count: usize) {
            for _ in 0..count {
                let order = Arc::clone(&self.order);
                self.running.spawn(share.clone().run(Box::pin(async move {
                    // The margin covers earlier polls, which may have used less CPU time than they took.
                    let end = thread_cpu_time() + POLL_COST_MAX + READING_INTERVAL;
                    while thread_cpu_time() < end {}
                    order.lock().push(name);
                })));
            }
        }

        /// Returns how many other tasks ran before the last task with this name.
        async fn others_before(self, name: &str) -> usize {
            self.running.join_all().await;
            let order = self.order.lock();
            let last = order.iter().rposition(|own| *own == name).unwrap();
            order[..last].iter().filter(|own| **own != name).count()
        }
    }

    #[test]
    fn poll_does_not_pay_for_the_time_of_other_threads() {
        let us = Duration::from_micros;
        let mut clock = CpuClock::default();
        assert_eq!(clock.cost_of(us(200), || unreachable!("a short poll reads no clock")), us(200));
        assert_eq!(clock.cost_of(us(3000), || us(600)), us(400), "the kernel has interrupted it");
        assert_eq!(
            clock.cost_of(us(1500), || us(9000)),
            us(1500),
            "other tasks have run before it"
        );
        assert_eq!(clock.cost_of(us(1500), || us(9000)), us(1500), "the clock is coarse");
        assert_eq!(clock.cost_of(us(1500), || us(9001)), READING_INTERVAL, "it has blocked");
    }

    #[tokio::test]
    async fn quiet_connection_passes_flood_of_same_user() {
        let mut tasks = Tasks::default();
        tasks.flood(&connect("a"), "flood", 30);
        tasks.flood(&connect("a"), "quiet", 1);
        assert_eq!(tasks.others_before("quiet").await, 1);
    }

    #[tokio::test]
    async fn connections_share_the_free_time() {
        let shares = [connect("a"), connect("a"), connect("a")];
        note_idle();
        shares.iter().for_each(|share| share.charge(FREE_TIME / 2));
        let is_queued = shares.map(|share| share.0.state.lock().ticket.is_some());
        assert_eq!(is_queued, [false, false, true]);
    }

    #[test]
    fn flood_gets_no_free_time() {
        crate::net::runtime().unwrap().block_on(async {
            let share = connect("a");
            let mut tasks = Tasks::default();
            tasks.flood(&share, "flood", 5);
            let last = tokio::spawn(share.run(Box::pin(async { FREE.get() })));
            assert_eq!(last.await.unwrap(), Duration::ZERO);
        });
    }

    #[tokio::test]
    async fn more_connections_give_user_no_more_time() {
        let mut tasks = Tasks::default();
        (0..5).for_each(|_| tasks.flood(&connect("a"), "many", 12));
        tasks.flood(&connect("b"), "one", 12);
        let others = tasks.others_before("one").await;
        assert!((10..=20).contains(&others), "{others}");
    }

    #[tokio::test]
    async fn reserve_passes_flood_of_own_connection() {
        let mut tasks = Tasks::default();
        let share = connect("a");
        let order = Arc::clone(&tasks.order);
        let (wake, woken) = tokio::sync::oneshot::channel();
        tasks.running.spawn(share.clone().run(Box::pin(async move {
            use_reserve();
            woken.await.unwrap();
            order.lock().push("renewal");
        })));
        tasks.flood(&share, "flood", 30);
        tasks.running.spawn(async move { wake.send(()).unwrap() });
        let others = tasks.others_before("renewal").await;
        assert!(others < 5, "{others}");
    }

    #[tokio::test]
    async fn connection_never_moves_to_the_reserve() {
        let share = connect("a");
        let renewal = async {
            use_reserve();
            tokio::task::yield_now().await;
            Arc::strong_count(&share.0)
        };
        assert_eq!(share.clone().run_connection(Box::pin(renewal)).await, 2);
    }

    #[tokio::test]
    async fn dropped_task_lets_the_next_one_run() {
        let mut tasks = Tasks::default();
        let share = connect("a");
        share.charge(POLL_COST_MAX);
        let mut dropped = share.clone().run(std::future::ready(()));
        assert!((&mut dropped).now_or_never().is_none());
        tasks.flood(&share, "next", 1);
        while share.0.state.lock().released.is_none() {
            tokio::task::yield_now().await;
        }
        drop(dropped);
        assert_eq!(tasks.others_before("next").await, 0);
    }
}
