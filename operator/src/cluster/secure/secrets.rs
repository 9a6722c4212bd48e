//! Reads and writes the Secrets of a cluster. The operator gets them by name, and changes only those that it owns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::try_join_all;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use quorate_transport::ClientTls;
use quorate_transport::issue::Usage;
use serde_json::json;

use super::certificates::{self, Data, Files, OWN_SECRETS, Port, Renewal, Source, text};
use super::exports;
use super::issuance;
use super::names::Names;
use super::ports::Switch;
use super::settings::{self, Switches};
use crate::api::keys::CLUSTER_LABEL;
use crate::api::v1alpha1::{CommonMetadata, QuorateUser, TlsMode};
use crate::cluster::desired::Cluster;
use crate::cluster::manifests::tls::issued_name;
use crate::cluster::prepare::adopt::own;
use crate::objects::{Find as _, belongs_to, briefly, reason};
use crate::owners::is_left_by;
use crate::user_secrets::{Copies, Known, Place, UserSecrets};
use crate::values::is_object_name;

const FOREIGN: &str =
    "it belongs to something else; choose another name, or delete it if nothing needs it";

/// The users of a cluster, and the source of their Secrets.
pub(crate) struct Users {
    pub(crate) list: Vec<QuorateUser>,
    pub(crate) secrets: Arc<UserSecrets>,
    pub(crate) is_cached: bool,
    /// Whether a user with limited permissions may get its first certificate.
    pub(crate) admits_limited: bool,
}

impl Users {
    fn places(&self, has_tls: bool) -> BTreeSet<Place> {
        let logins = self.list.iter().filter_map(|user| user.spec.login.as_ref());
        let passwords = logins.map(|login| Place::local(&login.password_secret_ref.name));
        let own = self.list.iter().map(|user| Place::local(&user.spec.secret_name));
        let certificates = own.chain(self.list.iter().filter_map(exports::place));
        certificates.filter(|_| has_tls).chain(passwords).collect()
    }
}

/// A Secret that exists and has the expected owner.
pub(crate) struct OwnSecret {
    pub(crate) metadata: ObjectMeta,
    /// The `secretMetadata` of its user. A Secret of the cluster has none.
    pub(crate) of_user: CommonMetadata,
}

/// The state of a user's Secret beside the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// This reconcile has not read the Secret.
    Unread,
    /// The user gets no certificate, because the cluster would not limit it.
    Withheld,
    /// The Secret is up to date after [`Secrets::renew`].
    Current,
}

/// The Secrets of one reconcile.
pub(crate) struct Secrets {
    api: Api<Secret>,
    pub(crate) user_secrets: Arc<UserSecrets>,
    pub(crate) copies: Copies,
    /// By the user's name in the cluster. A user whose Secret is known to be outdated has no entry.
    deliveries: BTreeMap<String, Delivery>,
    /// Whether a user may have a Secret that `files` lacks. No rotation advances then.
    may_lack_users: bool,
    /// Whether this reconcile ran out of time before a write.
    pub(crate) is_unfinished: bool,
    /// The resource version of each Secret of the cluster that was read, by its name.
    pub(crate) versions: BTreeMap<String, Option<String>>,
    pub(crate) renewal: Renewal,
    /// The contents that the API server has.
    pub(crate) files: Files,
    /// The cluster's Secrets by their suffix, and the users' Secrets by the user's name in the cluster.
    slots: BTreeMap<String, Slot>,
    pub(crate) own: Vec<OwnSecret>,
    pub(crate) problems: Vec<String>,
    /// The problems of users, by their name in the cluster.
    pub(crate) user_problems: BTreeMap<String, String>,
}

/// A Secret that the operator wants to write. Its metadata has a UID if it exists.
struct Slot {
    metadata: ObjectMeta,
    of_user: CommonMetadata,
    is_foreign: bool,
}

fn data(secret: Secret) -> Data {
    let entries = secret.data.into_iter().flatten();
    entries.map(|(key, bytes)| (key, String::from_utf8_lossy(&bytes.0).into_owned())).collect()
}

fn own_file<'a>(files: &'a mut Files, suffix: &str) -> &'a mut Data {
    match suffix {
        "ca" => &mut files.ca,
        "members" => &mut files.members,
        "root" => &mut files.root,
        "client" => &mut files.client,
        _ => unreachable!("the suffix is one of OWN_SECRETS"),
    }
}

fn has_former_certificate(secret: &Secret, username: &str) -> bool {
    let without_uid = |name: &str| name.rsplit_once(':').map(|(name, _)| name.to_owned());
    certificates::first(&data(secret.clone()), "tls.crt").is_some_and(|leaf| {
        leaf.common_name != username && without_uid(&leaf.common_name) == without_uid(username)
    })
}

/// Returns whether the names of the Secrets for peer TLS are free, or will be once a deleted cluster is collected.
pub(crate) async fn are_names_free(client: &Client, cluster: &Cluster) -> kube::Result<bool> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace);
    for suffix in ["ca", "members"] {
        let found = api.find_metadata(&format!("{}-{suffix}", cluster.name)).await?;
        if found.is_some_and(|found| found.labels().get(CLUSTER_LABEL) != Some(&cluster.name)) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Secrets {
    /// Reads the Secrets of the ports that have or get TLS. A plaintext cluster needs no request.
    pub(crate) async fn read(
        client: &Client,
        cluster: &Cluster,
        (switches, is_new): (&Switches, bool),
        users: &Users,
        rotate: Vec<String>,
    ) -> kube::Result<Self> {
        let renewal = Renewal {
            names: Names::new(cluster),
            peer: None,
            client: None,
            extra_cas: Some(String::new()),
            rotate,
            overlap_s: settings::overlap_s(&cluster.spec.tls).unwrap_or(i64::MAX),
            now: quorate_transport::unix_now(),
        };
        let mut secrets = Self {
            api: Api::namespaced(client.clone(), &cluster.namespace),
            user_secrets: users.secrets.clone(),
            copies: Copies::default(),
            deliveries: BTreeMap::new(),
            may_lack_users: false,
            is_unfinished: false,
            versions: BTreeMap::new(),
            renewal,
            files: Files::default(),
            slots: BTreeMap::new(),
            own: Vec::new(),
            problems: Vec::new(),
            user_problems: BTreeMap::new(),
        };
        let port = |switch: Switch, source| Port {
            source,
            is_in_use: !is_new && switch.highest.has_tls(),
        };
        let has_client_tls = switches.client.needs_files();
        let mut suffixes = if has_client_tls { vec!["root", "client"] } else { Vec::new() };
        suffixes.extend(switches.any(Switch::needs_files).then_some("members"));
        let copies = users.secrets.copies(users.places(has_client_tls), users.is_cached);
        let (copies, own) = tokio::join!(copies, secrets.read_own(cluster, &suffixes));
        own?;
        secrets.copies = copies;
        if has_client_tls {
            secrets.take_users(cluster, users).await;
            let source = secrets.client_source(cluster).await?;
            secrets.renewal.client = Some(port(switches.client, source));
        }
        if switches.peer.needs_files() {
            let hosts = secrets.renewal.names.dialed_by_peers();
            let source =
                secrets.source(cluster.spec.tls.secrets.peer.clone(), Usage::Both, &hosts).await?;
            secrets.renewal.peer = Some(port(switches.peer, source));
        }
        if switches.any(Switch::needs_files) {
            // The operator writes the CA's Secret first and reads it last, so no other Secret is from a later rotation
            // stage.
            secrets.read_own(cluster, &["ca"]).await?;
        }
        Ok(secrets)
    }

    /// Adds the certificates of the users.
    async fn take_users(&mut self, cluster: &Cluster, users: &Users) {
        let own = OWN_SECRETS.map(|suffix| format!("{}-{suffix}", cluster.name));
        let named = settings::named_secrets(&cluster.spec.tls.secrets, &cluster.spec.auth)
            .map(|(_, name)| name.clone());
        let reserved: Vec<String> = named.chain(own).chain([issued_name(cluster)]).collect();
        self.adopt(&users.list, &reserved).await;
        for user in &users.list {
            let name = &user.spec.secret_name;
            if reserved.contains(name) {
                let problem = format!(
                    "the cluster needs the Secret {name}; recreate the user with another secretName"
                );
                self.user_problems.insert(user.username(), problem);
                continue;
            }
            let found = match self.copies.by_name[name].clone() {
                Known::Present(secret) => Some(*secret),
                Known::Missing => None,
                unknown => {
                    if let Known::Unreadable(error) = unknown {
                        self.user_problems
                            .insert(user.username(), format!("Secret {name}: {error}"));
                    }
                    self.deliveries.insert(user.username(), Delivery::Unread);
                    self.may_lack_users = true;
                    continue;
                }
            };
            let is_admitted = users.admits_limited || !user.is_limited();
            if !is_admitted && !issuance::has_certificate(user, found.as_ref()) {
                self.deliveries.insert(user.username(), Delivery::Withheld);
                continue;
            }
            self.may_lack_users |= found.is_none() && !self.copies.fresh.contains(name);
            let owner_references = user.controller_owner_ref(&()).map(|owner| vec![owner]);
            let metadata = ObjectMeta { owner_references, ..cluster.metadata(name) };
            let of_user = user.spec.secret_metadata.clone();
            let data = self.fill_slot(user.username(), metadata, of_user, found);
            self.files.users.insert(user.username(), data);
        }
    }

    /// Gives a restored user its Secret back, if the certificate there has its name with an earlier UID.
    async fn adopt(&mut self, users: &[QuorateUser], reserved: &[String]) {
        let mut adoptions = Vec::new();
        for user in users {
            let name = &user.spec.secret_name;
            if let Known::Present(secret) = &self.copies.by_name[name]
                && !reserved.contains(name)
                && is_left_by(&self.renewal.names.cluster, &**secret)
                && has_former_certificate(secret, &user.username())
            {
                let api = &self.api;
                let secret = Secret::clone(secret);
                adoptions.push(async move {
                    let owner = json!(user.controller_owner_ref(&()));
                    (own(api, &secret, owner, json!({})).await, secret)
                });
                self.copies.by_name.insert(name.clone(), Known::Unread);
            }
        }
        let count = adoptions.len();
        let results = briefly(adoptions).await;
        self.is_unfinished |= results.len() < count;
        for (result, mut secret) in results {
            let name = secret.name_any();
            match result {
                Ok(owned) => {
                    self.user_secrets.note(&Place::local(&name), owned.clone().into());
                    secret = owned;
                }
                Err(error) => tracing::warn!(%error, name, "a Secret was not adopted"),
            }
            self.copies.by_name.insert(name, secret.into());
        }
    }

    /// Reads the supplied Secrets of the client port, and returns the source of its certificate.
    async fn client_source(&mut self, cluster: &Cluster) -> kube::Result<Source> {
        let tls = &cluster.spec.tls;
        if let Some(name) = &tls.secrets.client_ca {
            self.renewal.extra_cas = match settings::is_own_secret(&cluster.name, name) {
                // This case is a validation error. Do not trust the Secret's `ca.crt`, which could belong to a shared
                // issuer.
                true => None,
                false => self.supplied(name, certificates::supplied_cas).await?,
            };
        }
        let name = match tls.mode {
            TlsMode::CertManager => Some(issued_name(cluster)),
            TlsMode::Secrets => Some(tls.secrets.server.clone().unwrap_or_default()),
            TlsMode::Operator => None,
            // The port keeps its issuer until TLS is off.
            TlsMode::Disabled => return Ok(Source::Unusable),
        };
        self.source(name, Usage::Server, &[self.renewal.names.service()]).await
    }

    /// Reads some of [`OWN_SECRETS`] at once.
    async fn read_own(&mut self, cluster: &Cluster, suffixes: &[&str]) -> kube::Result<()> {
        let names =
            Vec::from_iter(suffixes.iter().map(|suffix| format!("{}-{suffix}", cluster.name)));
        let found = try_join_all(names.iter().map(|name| self.api.find(name))).await?;
        for ((&suffix, name), found) in suffixes.iter().zip(names).zip(found) {
            let metadata = cluster.metadata(&name);
            self.versions.insert(name, found.as_ref().and_then(Secret::resource_version));
            *own_file(&mut self.files, suffix) =
                self.fill_slot(suffix.to_owned(), metadata, CommonMetadata::default(), found);
        }
        Ok(())
    }

    /// Returns the contents of a Secret, unless it has another owner than `metadata`.
    fn fill_slot(
        &mut self,
        key: String,
        mut metadata: ObjectMeta,
        of_user: CommonMetadata,
        found: Option<Secret>,
    ) -> Data {
        let mut owners = metadata.owner_references.iter().flatten();
        let is_foreign =
            found.as_ref().is_some_and(|it| !owners.any(|owner| belongs_to(it, &owner.uid)));
        if let Some(found) = &found {
            (metadata.uid, metadata.resource_version) = (found.uid(), found.resource_version());
            let own = || OwnSecret { metadata: found.metadata.clone(), of_user: of_user.clone() };
            self.own.extend((!is_foreign).then(own));
        }
        self.slots.insert(key, Slot { metadata, of_user, is_foreign });
        found.filter(|_| !is_foreign).map(data).unwrap_or_default()
    }

    async fn source(
        &mut self,
        name: Option<String>,
        usage: Usage,
        hosts: &[String],
    ) -> kube::Result<Source> {
        let (Some(name), now) = (name, self.renewal.now) else { return Ok(Source::Operator) };
        let source = self.supplied(&name, |data| certificates::supplied(data, usage, hosts, now));
        Ok(source.await?.unwrap_or(Source::Unusable))
    }

    /// Reads and checks a Secret of the user, or notes its problem.
    async fn supplied<T>(
        &mut self,
        name: &str,
        check: impl FnOnce(&Data) -> Result<T, String>,
    ) -> kube::Result<Option<T>> {
        let checked = match self.get(name).await? {
            Some(secret) => check(&data(secret)),
            None => Err("it does not exist; create it, or with cert-manager check the Certificate of this name; Vault may need tls.certManager.privateKey".to_owned()),
        };
        Ok(checked.map_err(|problem| self.problems.push(format!("Secret {name}: {problem}"))).ok())
    }

    /// Returns a Secret that the spec names. An invalid name must not become part of a URL.
    pub(crate) async fn get(&mut self, name: &str) -> kube::Result<Option<Secret>> {
        if !is_object_name(name) {
            return Ok(None);
        }
        let found = self.api.find(name).await?;
        self.versions.insert(name.to_owned(), found.as_ref().and_then(Secret::resource_version));
        Ok(found)
    }

    /// Returns whether the Secret of the user with this name in the cluster is in this state.
    pub(crate) fn is(&self, user: &str, delivery: Delivery) -> bool {
        self.deliveries.get(user) == Some(&delivery)
    }

    /// Returns the settings with which the operator is `root`.
    pub(crate) fn root(&self) -> Result<ClientTls, String> {
        let (file, names) = (|key| text(&self.files.root, key).as_bytes(), &self.renewal.names);
        ClientTls::from_pem(file("ca.crt"), Some((file("tls.crt"), file("tls.key"))))
            .and_then(|tls| tls.with_server_name(&names.service()))
            .map_err(|_| format!("the Secret {}-root has no usable certificate yet", names.cluster))
    }

    /// Writes the next contents, and returns the names of the changed Secrets.
    pub(crate) async fn renew(&mut self, are_loaded: bool, common: &CommonMetadata) -> Vec<String> {
        let mut written = Vec::new();
        let mut next = match self.renewal.next(&self.files, are_loaded && !self.may_lack_users) {
            Ok(next) => next,
            Err(error) => {
                self.problems.push(error.to_string());
                return written;
            }
        };
        if self.renewal.rotation(&next).is_some() {
            // An unreadable Secret holds up the rotation.
            let unread =
                self.user_problems.iter().filter(|(user, _)| self.is(user, Delivery::Unread));
            let problems = Vec::from_iter(unread.map(|(_, problem)| problem.clone()));
            self.problems.extend(problems);
        }
        for suffix in OWN_SECRETS {
            let stored = own_file(&mut self.files, suffix);
            let desired = std::mem::take(own_file(&mut next, suffix));
            let Some(slot) = self.slots.get(suffix).filter(|_| *stored != desired) else {
                continue;
            };
            match slot.write(&self.api, stored, &desired, common).await {
                Ok(_) => {
                    *stored = desired;
                    written.push(slot.name().to_owned());
                }
                Err(error) => {
                    self.problems.push(format!("Secret {}: {error}", slot.name()));
                    // Members would refuse the certificates of the remaining Secrets.
                    if ["ca", "members"].contains(&suffix) {
                        return written;
                    }
                }
            }
        }
        written.extend(self.renew_users(next.users, common).await);
        written
    }

    async fn renew_users(
        &mut self,
        mut next: BTreeMap<String, Data>,
        common: &CommonMetadata,
    ) -> Vec<String> {
        let unchanged = next.extract_if(.., |user, desired| self.files.users[user] == *desired);
        self.deliveries.extend(unchanged.map(|(user, _)| (user, Delivery::Current)));
        let count = next.len();
        let Self { api, slots, files, .. } = &*self;
        let write = |(user, desired): (String, Data)| async move {
            let result = slots[&user].write(api, &files.users[&user], &desired, common).await;
            (user, (desired, result))
        };
        let results =
            BTreeMap::from_iter(briefly(Vec::from_iter(next.into_iter().map(write))).await);
        self.is_unfinished |= results.len() < count;

        let mut written = Vec::new();
        for (user, (desired, result)) in results {
            let name = self.slots[&user].name();
            let place = Place::local(name);
            match result {
                Ok(secret) => {
                    self.user_secrets.note(&place, secret.into());
                    self.deliveries.insert(user.clone(), Delivery::Current);
                    self.files.users.insert(user, desired);
                    written.push(name.to_owned());
                }
                Err(WriteError::Stale(_)) => {
                    self.user_secrets.note(&place, Known::Unread);
                    self.deliveries.insert(user, Delivery::Unread);
                }
                Err(WriteError::Refused(error)) => {
                    let problem = format!("Secret {name}: {error}");
                    self.user_secrets.await_change(&place);
                    // An outdated Secret of an application holds up every rotation.
                    self.problems
                        .extend((!self.files.users[&user].is_empty()).then(|| problem.clone()));
                    self.user_problems.insert(user, problem);
                }
            }
        }
        written
    }
}

#[derive(Debug, thiserror::Error)]
enum WriteError {
    /// The Secret has changed since it was read.
    #[error("{0}")]
    Stale(String),
    #[error("{0}")]
    Refused(String),
}

impl Slot {
    fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    async fn write(
        &self,
        api: &Api<Secret>,
        stored: &Data,
        desired: &Data,
        common: &CommonMetadata,
    ) -> Result<Secret, WriteError> {
        if self.is_foreign {
            return Err(WriteError::Refused(FOREIGN.to_owned()));
        }
        let changed = desired.iter().filter(|(key, value)| stored.get(*key) != Some(value));
        let data =
            changed.map(|(key, value)| (key.clone(), ByteString(value.clone().into_bytes())));
        let data: BTreeMap<_, _> = data.collect();
        let written = match &self.metadata {
            ObjectMeta { name: Some(name), uid: Some(uid), resource_version, labels, .. } => {
                // The labels change when a user moves to another cluster.
                let metadata =
                    json!({"uid": uid, "resourceVersion": resource_version, "labels": labels});
                let patch = json!({"metadata": metadata, "data": data});
                api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await
            }
            metadata => {
                let type_ = data.contains_key("tls.key").then(|| "kubernetes.io/tls".to_owned());
                let secret = Secret {
                    metadata: metadata.clone(),
                    data: Some(data),
                    type_,
                    ..Secret::default()
                };
                api.create(&PostParams::default(), &common.added_to_secret(&secret, &self.of_user))
                    .await
            }
        };
        written.map_err(|error| match &error {
            kube::Error::Api(status) if [404, 409].contains(&status.code) => {
                WriteError::Stale(reason(&error))
            }
            _ => WriteError::Refused(reason(&error)),
        })
    }
}
