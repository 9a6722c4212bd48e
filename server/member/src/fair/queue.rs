//! The order in which waiting work is served.
//!
//! This is start-time fair queueing (Goyal, Vin and Cheng, 1996) on two levels. Each level has a virtual clock, which counts
//! cost. An item *starts* at the clock, or at the finish of its sender's previous item if that is later. It *finishes* by its
//! cost later. The item with the earliest start is served. So a sender pays after its item, not before.
//! The clock moves to that start, and at least by the item's cost divided by the number of waiting senders. Otherwise ever new
//! senders could stop the clock.
//!
//! ```text
//! clock 0     connection a: 100, 100, 100     connection b: 30, 30, 30, 30, 30
//! served      b at 0, a at 0, b at 30, b at 60, b at 90, a at 100, b at 120, a at 200
//! ```
//!
//! So senders that keep waiting get about equal cost, and the first item of a sender waits for at most one item of each other sender.
//!
//! A finish beyond the clock is a *debt*, which stays while the sender waits for nothing. A new connection may be a debtor that
//! has reconnected. So it takes over the largest debt of such senders, up to the cost of its own item. All debts end once no item
//! waits.

use std::collections::{BTreeMap, BTreeSet};

use super::Client;

/// Items of one connection keep their order.
pub(crate) struct FairQueue<T> {
    order: Order,
    users: BTreeMap<u64, User<T>>,
    last_number: u64,
}

/// The name of a waiting item.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    client: Client,
    number: u64,
}

/// The connections of one user.
struct User<T> {
    order: Order,
    /// The cost of each item, by connection and number.
    items: BTreeMap<(u64, u64), (u64, T)>,
    /// A connection with a higher number was opened later than all that have waited here.
    newest_connection: u64,
}

/// The senders of one level.
#[derive(Default)]
struct Order {
    clock: u64,
    waiting: BTreeMap<u64, Span>,
    /// The next item and the ID of each waiting sender.
    by_start: BTreeSet<(Span, u64)>,
    /// The finish of each other sender, while it is beyond the clock.
    debts: BTreeMap<u64, u64>,
    by_finish: BTreeSet<(u64, u64)>,
}

/// The next item of a sender. Among items with the same start, the cheapest comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Span {
    start: u64,
    cost: u64,
}

/// Returns a cost in the units of the clock, in which the share of one of many senders is not 0.
fn scaled(cost: u64) -> u64 {
    cost.max(1).saturating_mul(1 << 12)
}

impl Order {
    /// Sets the cost of a sender's next item. With `None`, the sender keeps only its debt.
    fn set_next(&mut self, sender: u64, cost: Option<u64>) {
        let start = self.remove(sender).unwrap_or(self.clock);
        match cost {
            Some(cost) => {
                let span = Span { start, cost: scaled(cost) };
                self.waiting.insert(sender, span);
                self.by_start.insert((span, sender));
            }
            None => self.set_debt(sender, start),
        }
    }

    fn set_debt(&mut self, sender: u64, finish: u64) {
        if finish > self.clock {
            self.debts.insert(sender, finish);
            self.by_finish.insert((finish, sender));
        }
    }

    /// Gives a new sender the largest debt, up to `cost`.
    fn inherit(&mut self, sender: u64, cost: u64) {
        let largest = self.by_finish.last().map_or(0, |(finish, _)| *finish);
        self.set_debt(sender, largest.min(self.clock.saturating_add(scaled(cost))));
    }

    /// Removes a sender, and returns the start of its next item.
    fn remove(&mut self, sender: u64) -> Option<u64> {
        if let Some(span) = self.waiting.remove(&sender) {
            self.by_start.remove(&(span, sender));
            return Some(span.start);
        }
        let finish = self.debts.remove(&sender)?;
        self.by_finish.remove(&(finish, sender));
        Some(finish)
    }

    fn first(&self) -> Option<u64> {
        self.by_start.first().map(|(_, sender)| *sender)
    }

    /// Charges the first sender for its item, and advances the clock.
    fn pop(&mut self) -> Option<u64> {
        let (Span { start, cost }, sender) = *self.by_start.first()?;
        self.clock = start.max(self.clock.saturating_add(cost / self.waiting.len() as u64));
        self.remove(sender);
        self.set_debt(sender, start.saturating_add(cost));
        while let Some(&(finish, paid)) = self.by_finish.first()
            && finish <= self.clock
        {
            self.remove(paid);
        }
        Some(sender)
    }
}

impl<T> User<T> {
    /// Returns the number and the cost of a connection's oldest item.
    fn oldest(&self, connection: u64) -> Option<(u64, u64)> {
        let mut items = self.items.range((connection, 0)..=(connection, u64::MAX));
        items.next().map(|((_, number), (cost, _))| (*number, *cost))
    }

    fn next_cost(&self) -> Option<u64> {
        self.oldest(self.order.first()?).map(|(_, cost)| cost)
    }
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { order: Order::default(), users: BTreeMap::new(), last_number: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.users.is_empty()
    }

    pub(crate) fn push(&mut self, client: Client, cost: u64, item: T) -> Ticket {
        self.last_number += 1;
        let new_user =
            || User { order: Order::default(), items: BTreeMap::new(), newest_connection: 0 };
        let user = self.users.entry(client.user).or_insert_with(new_user);
        if client.connection > user.newest_connection {
            user.newest_connection = client.connection;
            user.order.inherit(client.connection, cost);
        }
        user.items.insert((client.connection, self.last_number), (cost, item));
        self.reorder(client);
        Ticket { client, number: self.last_number }
    }

    /// Returns the cost of the item that [`FairQueue::pop`] returns next.
    pub(crate) fn next_cost(&self) -> Option<u64> {
        self.users.get(&self.order.first()?)?.next_cost()
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let user_id = self.order.pop()?;
        let user = self.users.get_mut(&user_id)?;
        let connection = user.order.pop()?;
        let (number, _) = user.oldest(connection)?;
        self.remove(Ticket { client: Client { user: user_id, connection }, number })
    }

    /// Removes an item. Returns `None` if the item was served.
    pub(crate) fn remove(&mut self, Ticket { client, number }: Ticket) -> Option<T> {
        let user = self.users.get_mut(&client.user)?;
        let (_, item) = user.items.remove(&(client.connection, number))?;
        self.reorder(client);
        Some(item)
    }

    /// Updates both levels after the items of a connection have changed.
    fn reorder(&mut self, client: Client) {
        let Some(user) = self.users.get_mut(&client.user) else { return };
        let oldest_cost = user.oldest(client.connection).map(|(_, cost)| cost);
        user.order.set_next(client.connection, oldest_cost);
        self.order.set_next(client.user, user.next_cost());
        if user.items.is_empty() {
            self.users.remove(&client.user);
        }
        if self.users.is_empty() {
            self.order = Order::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(user: u64, connection: u64) -> Client {
        Client { user, connection }
    }

    #[test]
    fn users_share_first_and_then_their_connections() {
        let mut queue = FairQueue::default();
        // User 2 has nine connections, with items of nine sizes.
        for connection in 0..10 {
            let sender = client(if connection == 0 { 1 } else { 2 }, connection);
            let cost = 10 + connection;
            (0..2000).for_each(|_| _ = queue.push(sender, cost, (connection, cost)));
        }
        let mut served = [0_u64; 10];
        while served[0] < 18_000 {
            let (connection, cost) = queue.pop().unwrap();
            served[connection as usize] += cost;
        }
        assert!(served[1..].iter().all(|cost| cost.abs_diff(2000) < 40), "{served:?}");
    }

    #[test]
    fn cheap_item_passes_a_flood() {
        for quiet in [client(1, 9), client(2, 9)] {
            let mut queue = FairQueue::default();
            (0..500).for_each(|_| _ = queue.push(client(1, 1), 100_000, "flood"));
            queue.pop();
            queue.push(quiet, 1000, "quiet");
            assert_eq!((queue.next_cost(), queue.pop()), (Some(1000), Some("quiet")));
        }
    }

    #[test]
    fn new_connections_cannot_starve_an_expensive_item() {
        let mut queue = FairQueue::default();
        (0..3).for_each(|_| _ = queue.push(client(1, 1000), 1000, "expensive"));
        queue.push(client(1, 1001), 1000, "other");
        queue.pop();
        queue.pop();
        // These connections were opened earlier, so they take over no debt.
        let passed = (1..1000).take_while(|connection| {
            queue.push(client(1, *connection), 10, "cheap");
            queue.pop() == Some("cheap")
        });
        assert!(passed.count() <= 200);
    }

    /// Serves 100 connections that always wait with items of 100. One more sender has a single item of 1,000 at a time,
    /// on the connection that `sender` returns. Returns how many other items were served before each of its items.
    fn waits_beside_busy_connections(sender: impl Fn(u64) -> Client) -> Vec<usize> {
        let mut queue = FairQueue::default();
        (1..=100).for_each(|connection| _ = queue.push(client(0, connection), 100, connection));
        let serve_busy = |queue: &mut FairQueue<u64>| {
            let connection = queue.pop().filter(|connection| *connection != 0)?;
            Some(queue.push(client(0, connection), 100, connection))
        };
        (0..250).for_each(|_| _ = serve_busy(&mut queue));
        let wait = |number| {
            queue.push(sender(number), 1000, 0);
            std::iter::from_fn(|| serve_busy(&mut queue)).count()
        };
        (0..5).map(wait).collect()
    }

    #[test]
    fn large_item_pays_after_it_is_served() {
        let staying = waits_beside_busy_connections(|_| client(0, 101));
        let reconnecting = waits_beside_busy_connections(|number| client(0, 101 + number));
        for waits in [staying, reconnecting] {
            assert!(waits[0] <= 100, "{waits:?}");
            assert!(waits[1..].iter().all(|wait| (900..=1100).contains(wait)), "{waits:?}");
        }
        let other_user = waits_beside_busy_connections(|number| client(7, 101 + number));
        assert!(
            other_user[0] <= 1 && other_user[1..].iter().all(|wait| (5..=10).contains(wait)),
            "{other_user:?}"
        );
    }

    proptest::proptest! {
        #[test]
        fn each_item_leaves_once_in_connection_order(
            items in proptest::collection::vec((0..3_u64, 0..3_u64, 0..50_u64, proptest::bool::ANY), 0..60),
        ) {
            let mut queue = FairQueue::default();
            let mut expected = Vec::new();
            let mut cancelled = Vec::new();
            for (number, (user, connection, cost, is_cancelled)) in items.into_iter().enumerate() {
                let item = (user, connection, number);
                let ticket = queue.push(client(user, connection), cost, item);
                if is_cancelled { cancelled.push(ticket) } else { expected.push(item) }
            }
            assert!(cancelled.into_iter().all(|ticket| queue.remove(ticket).is_some()));
            let mut served: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
            served.sort_by_key(|(user, connection, _)| (*user, *connection));
            expected.sort_unstable();
            assert_eq!(served, expected);
            assert!(queue.is_empty() && queue.order.waiting.is_empty() && queue.order.debts.is_empty());
        }
    }
}
