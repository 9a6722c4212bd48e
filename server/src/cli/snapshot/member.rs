//! A [`client::Member`] that reports its users as a [`users_version`], for `follow`.

use std::ops::Deref;

use quorate_transport::Connector;

use crate::backup::archive::users_version;
use crate::client::{self, Credentials};
pub(super) use crate::client::{CALL_TIMEOUT, Watch, split_endpoints};

#[derive(Clone)]
pub(super) struct Member(client::Member);

impl Member {
    pub(super) async fn connect(
        endpoint: &str,
        credentials: &Credentials,
        tune: fn(Connector) -> Connector,
    ) -> Result<Self, String> {
        client::Member::connect(endpoint, credentials, tune).await.map(Self)
    }

    pub(super) async fn users(&self) -> Result<u64, String> {
        let (auth_revision, is_enabled) = self.0.users().await?;
        Ok(users_version(auth_revision, is_enabled))
    }
}

impl Deref for Member {
    type Target = client::Member;

    fn deref(&self) -> &client::Member {
        &self.0
    }
}
