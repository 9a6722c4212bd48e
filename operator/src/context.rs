//! The context that all reconciles of one operator process share.

use kube::core::NamespaceResourceScope;
use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Api, Client, Resource};

use crate::api::v1alpha1::Image;

/// Names the operator in the managed fields of objects.
pub(crate) const MANAGER: &str = "quorate-operator";

pub struct Context {
    pub client: Client,
    pub events: Recorder,
    /// Image for members of clusters that name none.
    pub member_image: Image,
    /// Distinguishes this process from every other one.
    pub identity: String,
    /// The only namespace to work in. None means all.
    pub watch_namespace: Option<String>,
}

impl Context {
    /// Returns the objects of one kind that this process looks after.
    pub(crate) fn watched<K>(&self) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        match &self.watch_namespace {
            Some(namespace) => Api::namespaced(self.client.clone(), namespace),
            None => Api::all(self.client.clone()),
        }
    }

    /// Returns this context with another client. Events keep the former client.
    pub(crate) fn with_client(&self, client: Client) -> Self {
        Self {
            client,
            events: self.events.clone(),
            member_image: self.member_image.clone(),
            identity: self.identity.clone(),
            watch_namespace: self.watch_namespace.clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn for_tests(client: Client) -> Self {
        Self {
            events: Recorder::new(client.clone(), "test".into()),
            client,
            member_image: Image::default(),
            identity: "test".to_owned(),
            watch_namespace: None,
        }
    }

    /// Publishes an Event about an object. A failure is only logged.
    pub(crate) async fn publish<K>(
        &self,
        object: &K,
        type_: EventType,
        reason: &str,
        mut note: String,
    ) where
        K: Resource<DynamicType = ()>,
    {
        /// The API server refuses longer actions.
        const ACTION_CHARS_MAX: usize = 128;
        /// The API server refuses longer notes.
        const NOTE_BYTES_MAX: usize = 1024;
        if note.len() > NOTE_BYTES_MAX {
            note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX - '…'.len_utf8()));
            note.push('…');
        }
        let event = Event {
            type_,
            reason: reason.to_owned(),
            // Events with the same reason and action are shown as one, with the first note.
            action: note.chars().take(ACTION_CHARS_MAX).collect(),
            note: Some(note),
            secondary: None,
        };
        if let Err(error) = self.events.publish(&event, &object.object_ref(&())).await {
            tracing::warn!(%error, "an Event was not published");
        }
    }
}
