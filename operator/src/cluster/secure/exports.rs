//! Keeps the data of a user's Secret in the namespace of its application too.
//!
//! Both sides consent. The `QuorateUser` names the other namespace, and a Secret there names the user:
//!
//! ```text
//! namespace db                                          namespace shop
//! QuorateUser app, with exportToNamespace: shop
//!   owns the Secret app-quorate  -------- data ------>  Secret app-quorate, with quorate.io/secret-for: db/app
//! ```
//!
//! The other namespace belongs to another team, so the operator relies on nothing there:
//!
//! - The data flows one way. Renewals and CA rotations look only at the Secret beside the cluster, so an export that
//!   fails holds up nothing, and an export that a GitOps tool resets costs no new certificate.
//! - The only write is a patch of the data, which creates nothing. It names the resource version that had the
//!   annotation, so the API server refuses it once the annotation is gone.
//! - The author of a user may have no rights in the other namespace. So the status does not tell a missing Secret from
//!   one without the annotation.
//! - A password is never exported. Its Secret allows a user to log in with it, but not to show it to anybody.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::certificates::{Data, text};
use crate::api::keys::SECRET_FOR;
use crate::api::v1alpha1::QuorateUser;
use crate::objects::{briefly, reason};
use crate::user_secrets::{Known, Place, UserSecrets};

/// An admission webhook in the other namespace may hang. A write must end before [`briefly`] drops it, or its user would
/// stay ready with an outdated Secret.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);

/// The state of one user's export.
#[derive(Debug, PartialEq)]
pub(crate) enum Export {
    Current,
    /// A later reconcile has to read or write a Secret first.
    Pending,
    /// With the problem and its remedy.
    Failed(String),
}

pub(crate) struct Exports {
    /// The users with an export, by their name in the cluster.
    pub(crate) by_user: BTreeMap<String, Export>,
    /// Whether this reconcile ran out of time before a write.
    pub(crate) is_unfinished: bool,
}

/// Returns the Secret that gets the export of a user. The user's own namespace needs none.
pub(crate) fn place(user: &QuorateUser) -> Option<Place> {
    let namespace = user.spec.export_to_namespace.as_ref()?;
    let name = user.spec.secret_name.clone();
    let is_other = Some(namespace) != user.metadata.namespace.as_ref();
    is_other.then(|| Place { namespace: Some(namespace.clone()), name })
}

fn namespace_of(place: &Place) -> &str {
    place.namespace.as_deref().expect("an export lies in another namespace")
}

fn failure(place: &Place, problem: &str) -> Export {
    Export::Failed(format!("Secret {}/{}: {problem}", namespace_of(place), place.name))
}

/// Adds the remedy to the API server's refusal.
fn with_remedy(place: &Place, refusal: &str) -> String {
    format!(
        "{refusal}; an operator with watchNamespace needs a Role in the namespace {} that lets it get and patch this Secret",
        namespace_of(place)
    )
}

/// The next action for one export.
enum Need {
    Nothing(Export),
    /// The other side has not consented, or has not let the operator in.
    Consent(Export),
    Patch(Value),
}

/// Writes the exports of one cluster.
pub(crate) struct Exporter<'a> {
    pub(crate) client: &'a Client,
    pub(crate) poller: &'a UserSecrets,
    /// The Secrets in other namespaces. A cluster without TLS has none.
    pub(crate) found: &'a BTreeMap<Place, Known>,
    /// The Secrets beside the cluster that are up to date, by their user's name in the cluster.
    pub(crate) sources: BTreeMap<&'a str, &'a Data>,
    /// The URL of the cluster with its full host name.
    pub(crate) endpoint: String,
}

impl Exporter<'_> {
    /// Updates as many exports as fit into a short time. The poller wakes the cluster for each that has failed.
    pub(crate) async fn sync(&self, users: &[QuorateUser]) -> Exports {
        let mut by_user = BTreeMap::new();
        let mut writes = Vec::new();
        for user in users {
            let Some(place) = place(user) else { continue };
            let export = match self.need(user, &place) {
                Need::Nothing(export) => export,
                Need::Consent(export) => {
                    self.poller.await_change(&place);
                    export
                }
                Need::Patch(patch) => {
                    writes.push(async move { (user.username(), self.write(&place, patch).await) });
                    Export::Pending
                }
            };
            by_user.insert(user.username(), export);
        }
        let count = writes.len();
        let written = briefly(writes).await;
        let is_unfinished = written.len() < count;
        by_user.extend(written);
        Exports { by_user, is_unfinished }
    }

    fn need(&self, user: &QuorateUser, place: &Place) -> Need {
        let name = format!("{}/{}", user.namespace().unwrap_or_default(), user.name_any());
        let secret = match self.found.get(place) {
            Some(Known::Present(secret)) if secret.annotations().get(SECRET_FOR) == Some(&name) => {
                secret
            }
            Some(Known::Present(_) | Known::Missing) => {
                let problem = format!(
                    "it does not exist, or does not name this user; if it is missing, create it without data; in both \
                     cases, run `kubectl -n {} annotate secret {} {SECRET_FOR}={name}`",
                    namespace_of(place),
                    place.name
                );
                return Need::Consent(failure(place, &problem));
            }
            Some(Known::Forbidden(error)) => {
                return Need::Consent(failure(place, &with_remedy(place, error)));
            }
            Some(Known::Unreadable(error)) => return Need::Nothing(failure(place, error)),
            Some(Known::Unread) | None => return Need::Nothing(Export::Pending),
        };

        // The reconciles of two clusters would overwrite each other's certificates for ever.
        let api_version = QuorateUser::api_version(&());
        if secret.owner_references().iter().any(|owner| owner.api_version == api_version) {
            let problem = "it belongs to a QuorateUser or a QuorateCluster of that namespace; recreate this user with \
                           another secretName";
            return Need::Nothing(failure(place, problem));
        }

        let source = self.sources.get(user.username().as_str()).filter(|data| !data.is_empty());
        let Some(source) = source else { return Need::Nothing(Export::Pending) };
        let files = ["ca.crt", "tls.crt", "tls.key"].map(|key| (key, text(source, key)));
        let desired = files.into_iter().chain([("endpoint", self.endpoint.as_str())]);
        let data: BTreeMap<_, _> =
            desired.map(|(key, value)| (key, ByteString(value.into()))).collect();
        let stored = |key: &str| secret.data.as_ref()?.get(key);
        if data.iter().all(|(key, value)| stored(key) == Some(value)) {
            return Need::Nothing(Export::Current);
        }
        // If each reconcile repeated a write that hangs, the other namespace would slow down every step of the cluster.
        if let Some(problem) = self.poller.failed_write(place) {
            return Need::Nothing(failure(place, &problem));
        }
        let metadata = json!({"uid": secret.uid(), "resourceVersion": secret.resource_version()});
        Need::Patch(json!({"metadata": metadata, "data": data}))
    }

    async fn write(&self, place: &Place, patch: Value) -> Export {
        let namespace = namespace_of(place);
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let params = PatchParams::default();
        let patch = Patch::Merge(patch);
        let problem = match timeout(WRITE_TIMEOUT, api.patch(&place.name, &params, &patch)).await {
            Ok(Ok(secret)) => {
                tracing::info!(namespace, name = place.name, "Secret exported");
                self.poller.note(place, secret.into());
                return Export::Current;
            }
            Ok(Err(kube::Error::Api(status))) if [404, 409].contains(&status.code) => {
                self.poller.note(place, Known::Unread);
                return Export::Pending;
            }
            Ok(Err(kube::Error::Api(status))) if status.code == 403 => {
                with_remedy(place, &status.message)
            }
            Ok(Err(error)) => reason(&error),
            Err(_) => {
                "the write has timed out; check the admission webhooks for Secrets".to_owned()
            }
        };
        let export = failure(place, &problem);
        self.poller.note_failed_write(place, problem);
        export
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use http::{Request, Response};
    use kube::client::Body;

    use super::*;

    const ENDPOINT: &str = "https://demo.db.svc:2379";

    fn user(export_to: &str) -> QuorateUser {
        let spec = json!({"clusterRef": {"name": "demo"}, "secretName": "files", "exportToNamespace": export_to});
        let metadata = json!({"name": "app", "namespace": "db", "uid": "1"});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn secret(consent: &str, data: &Value) -> Secret {
        let metadata =
            json!({"uid": "2", "resourceVersion": "7", "annotations": {SECRET_FOR: consent}});
        serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap()
    }

    fn exported_data() -> Value {
        let data =
            [("ca.crt", "ca"), ("tls.crt", "crt"), ("tls.key", "key"), ("endpoint", ENDPOINT)];
        json!(BTreeMap::from(data.map(|(key, value)| (key, ByteString(value.into())))))
    }

    /// Exports to a server that responds with `code`, or never for 0. Returns the outcome, and each request with its body.
    async fn export(found: Known, code: u16) -> (Export, Vec<(String, Value)>) {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let shared = requests.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let requests = shared.clone();
            async move {
                let line = format!("{} {}", request.method(), request.uri().path());
                let body = request.into_body().collect_bytes().await.unwrap();
                requests.lock().unwrap().push((line, serde_json::from_slice(&body).unwrap()));
                if code == 0 {
                    std::future::pending::<()>().await;
                }
                let body = json!({"metadata": {}, "code": code, "message": "refused"});
                Response::builder().status(code).body(Body::from(body.to_string().into_bytes()))
            }
        });
        let client = Client::new(service, "db");
        let user = user("shop");
        let name = user.username();
        let keys = [
            ("ca.crt", "ca"),
            ("tls.crt", "crt"),
            ("tls.key", "key"),
            ("endpoint", "https://demo:2379"),
            ("password", "added by hand"),
        ];
        let source = Data::from(keys.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let poller = UserSecrets::unpolled(client.clone(), "db");
        poller.copies([place(&user).unwrap()].into(), true).await;
        let exporter = Exporter {
            client: &client,
            poller: &poller,
            found: &[(place(&user).unwrap(), found)].into(),
            sources: [(name.as_str(), &source)].into(),
            endpoint: ENDPOINT.to_owned(),
        };
        let users = [user];
        let outcome = exporter.sync(&users).await.by_user.remove(&name).unwrap();
        if matches!(outcome, Export::Failed(_)) {
            assert_eq!(exporter.sync(&users).await.by_user[&name], outcome);
        }
        (outcome, requests.lock().unwrap().clone())
    }

    #[tokio::test]
    async fn only_the_data_is_written_to_the_version_that_consented() {
        let patch =
            json!({"metadata": {"uid": "2", "resourceVersion": "7"}, "data": exported_data()});
        let request = ("PATCH /api/v1/namespaces/shop/secrets/files".to_owned(), patch);
        let outcome = export(secret("db/app", &Value::Null).into(), 200).await;
        assert_eq!(outcome, (Export::Current, vec![request]));

        let mut data = exported_data();
        data["own"] = json!(ByteString("kept".into()));
        assert_eq!(export(secret("db/app", &data).into(), 200).await, (Export::Current, vec![]));
    }

    #[tokio::test]
    async fn secret_without_consent_looks_missing_and_stays_untouched() {
        let missing = export(Known::Missing, 200).await;
        let remedy = "`kubectl -n shop annotate secret files quorate.io/secret-for=db/app`";
        assert!(matches!(&missing.0, Export::Failed(problem) if problem.ends_with(remedy)));
        assert_eq!(missing.1, []);
        for consent in ["", "app", "shop/app", "db/apps", "db/*", "db/app,db/other"] {
            let found = secret(consent, &exported_data()).into();
            assert_eq!(export(found, 200).await, missing, "{consent}");
        }
    }

    #[tokio::test]
    async fn secret_of_another_user_stays_untouched() {
        let mut found = secret("db/app", &Value::Null);
        found.owner_references_mut().extend(user("shop").controller_owner_ref(&()));
        let (outcome, requests) = export(found.into(), 200).await;
        assert!(matches!(outcome, Export::Failed(_)) && requests.is_empty(), "{outcome:?}");
    }

    #[tokio::test]
    async fn refusal_is_reported_and_a_conflict_is_not() {
        let empty = || Known::from(secret("db/app", &Value::Null));
        for (found, code, words) in [
            (Known::Forbidden("refused".to_owned()), 200, "needs a Role in the namespace shop"),
            (empty(), 403, "needs a Role in the namespace shop"),
            (empty(), 422, "Secret shop/files: refused"),
        ] {
            let (outcome, _) = export(found, code).await;
            assert!(
                matches!(&outcome, Export::Failed(text) if text.contains(words)),
                "{outcome:?}"
            );
        }
        for code in [404, 409] {
            assert_eq!(export(empty(), code).await.0, Export::Pending);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_write_fails_and_spares_the_next_reconcile() {
        let (outcome, requests) = export(secret("db/app", &Value::Null).into(), 0).await;
        assert!(
            matches!(&outcome, Export::Failed(text) if text.contains("webhooks")),
            "{outcome:?}"
        );
        assert_eq!(requests.len(), 1);
    }

    #[test]
    fn own_namespace_needs_no_export() {
        assert_eq!(place(&user("db")), None);
    }
}
