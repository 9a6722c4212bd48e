//! The clients of the [scenario of users](crate::users), beside the usual clients, which then log in as `root`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Context, Waker};

use super::faults::{FaultPlan, GOOD};
use super::run::Run;
use super::situations::{SECOND_US, require};
use crate::clients::tasks::Pending;
use crate::invariants::Violation;
use crate::users::clients::World;

pub(super) struct Users {
    world: Rc<World>,
    clients: Vec<Pending<()>>,
    /// The ready process that the clients know for each position.
    processes: BTreeMap<usize, Option<u64>>,
}

impl Run {
    /// Lets the `faults` begin. If they revoke permissions, the cluster first enables authentication.
    pub(super) fn begin_faults(&mut self, faults: FaultPlan) -> Result<(), Violation> {
        if faults.revocations {
            let quality = self.network.quality();
            self.network.set_quality(GOOD);
            self.enable_authentication()?;
            self.network.set_quality(quality);
        }
        self.faults = faults;
        Ok(())
    }

    fn enable_authentication(&mut self) -> Result<(), Violation> {
        let world =
            Rc::new(World::new(self.machines.len(), self.root_token.clone(), self.rng.fork()));
        self.users = Some(Users { clients: world.clients(), world, processes: BTreeMap::new() });
        let until_us = self.now_us + 60 * SECOND_US;
        while self.root_token.get().is_none() {
            require(self.now_us < until_us, "a healthy cluster serves")?;
            self.turn(false)?;
            self.turn_of_users()?;
        }
        Ok(())
    }

    pub(super) fn turn_of_users(&mut self) -> Result<(), Violation> {
        let Some(Users { world, clients, processes }) = &mut self.users else { return Ok(()) };
        for (at, machine) in self.machines.iter().enumerate() {
            let member = &machine.node.member;
            let ready = machine.process.as_ref().filter(|_| machine.is_ready);
            let process_id = ready.map(|_| member.caller().process_id);
            if processes.insert(at, process_id) != Some(process_id) {
                world.set_process(
                    at,
                    ready.map(|process| (process.handle.clone(), member.services(process))),
                );
            }
        }
        world.now_ms.set(self.now_us / 1000);
        world.leases.replace(self.traffic.leases.ids_for_puts());

        let at = self.rng.index(clients.len());
        let polled = clients[at].as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending(), "clients never end");
        world.puts.take().into_iter().try_for_each(|put| self.traffic.put_by_user(put))?;
        world.check(&mut self.traffic.record)
    }
}
