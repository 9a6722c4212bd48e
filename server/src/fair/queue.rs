//! The order in which waiting work is served.
//!
//! This is self-clocked fair queueing (Golestani, 1994) on two levels. Each level has a virtual clock, which counts cost.
//! A sender's next item *finishes* at the time when the sender began to wait, plus the item's cost. The item with the
//! earliest finish is served, and the clock moves there.
//!
//! ```text
//! clock 0     connection a: 100, 100, 100     connection b: 30, 30, 30, 30
//! served      b at 30, b at 60, b at 90, a at 100, b at 120, a at 200, a at 300
//! ```
//!
//! So senders that keep waiting get equal cost, and a cheap item of a new sender passes all expensive items. No sender
//! starves, because each served item advances the clock. A sender that waits for nothing has no state.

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
}

/// The waiting senders of one level.
#[derive(Default)]
struct Order {
    clock: u64,
    spans: BTreeMap<u64, Span>,
    /// The finish and the ID of each sender.
    by_finish: BTreeSet<(u64, u64)>,
}

/// The virtual times of a sender's next item.
struct Span {
    start: u64,
    finish: u64,
}

impl Order {
    /// Sets the cost of a sender's next item. `None` removes the sender.
    fn set_next(&mut self, sender: u64, cost: Option<u64>) {
        let start = self.remove(sender).map_or(self.clock, |span| span.start);
        if let Some(cost) = cost {
            let finish = start.saturating_add(cost.max(1));
            self.spans.insert(sender, Span { start, finish });
            self.by_finish.insert((finish, sender));
        }
    }

    fn remove(&mut self, sender: u64) -> Option<Span> {
        let span = self.spans.remove(&sender)?;
        self.by_finish.remove(&(span.finish, sender));
        Some(span)
    }

    fn first(&self) -> Option<u64> {
        self.by_finish.first().map(|(_, sender)| *sender)
    }

    /// Removes the first sender, and advances the clock.
    fn pop(&mut self) -> Option<u64> {
        let sender = self.first()?;
        self.clock = self.clock.max(self.remove(sender)?.finish);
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
        let new_user = || User { order: Order::default(), items: BTreeMap::new() };
        let user = self.users.entry(client.user).or_insert_with(new_user);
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
        queue.push(client(1, 0), 1000, "expensive");
        let passed = (1..1000).take_while(|connection| {
            queue.push(client(1, *connection), 10, "cheap");
            queue.pop() == Some("cheap")
        });
        assert_eq!(passed.count(), 99);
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
            assert!(queue.is_empty() && queue.order.spans.is_empty());
        }
    }
}
