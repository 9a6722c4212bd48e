//! The client on whose behalf a request runs.

use tonic::{Extensions, Request};

use crate::net::Account;

/// The sender of a request. The default is an anonymous caller without a connection, as in the simulator.
#[derive(Clone, Default)]
pub(crate) struct Caller {
    /// The caller's connection, with its address.
    pub(super) account: Account,
}

impl Caller {
    /// Takes the caller from a request of a connection, or from one that [`Caller::request`] made.
    pub(crate) fn take(extensions: &mut Extensions) -> Self {
        match extensions.remove() {
            Some(account) => Self { account },
            None => extensions.remove().unwrap_or_default(),
        }
    }

    /// Returns a request that a service sends on behalf of this caller.
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.clone());
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::ClientMemory;

    #[test]
    fn inner_request_keeps_its_caller() {
        let mut extensions = Extensions::new();
        extensions.insert(ClientMemory::new(1).open("client:7").0.account());
        let mut inner = Caller::take(&mut extensions).request(());
        assert_eq!(Caller::take(inner.extensions_mut()).account.to_string(), "client:7");
    }
}
