//! Tells which objects a read selects, so that a change expires only the caches that have the object.

use std::collections::BTreeMap;

use crate::api::keys::CLUSTER_FIELD;

/// An object that a watch reports as changed. The labels of an object that vanished unseen are unknown.
pub(crate) struct Changed<'a> {
    pub(crate) plural: &'a str,
    pub(crate) name: &'a str,
    pub(crate) labels: Option<&'a BTreeMap<String, String>>,
    /// The clusters that the object names in `clusterRef`, before and after the change.
    pub(crate) clusters: &'a [&'a str],
}

/// One term of a selector. The operator uses no other terms for watched kinds.
enum Term {
    Name(String),
    Cluster(String),
    Has(String),
    Lacks(String),
    Equals(String, String),
}

impl Term {
    fn of_label(text: &str) -> Self {
        match (text.split_once('='), text.strip_prefix('!')) {
            (Some((key, value)), _) => Self::Equals(key.to_owned(), value.to_owned()),
            (None, Some(key)) => Self::Lacks(key.to_owned()),
            (None, None) => Self::Has(text.to_owned()),
        }
    }

    fn of_field(text: &str) -> Option<Self> {
        Some(Self::Cluster(text.strip_prefix(CLUSTER_FIELD)?.strip_prefix('=')?.to_owned()))
    }

    fn may_select(&self, changed: &Changed) -> bool {
        match (self, changed.labels) {
            (Self::Name(name), _) => name == changed.name,
            (Self::Cluster(name), _) => changed.clusters.contains(&name.as_str()),
            (_, None) => true,
            (Self::Has(key), Some(labels)) => labels.contains_key(key),
            (Self::Lacks(key), Some(labels)) => !labels.contains_key(key),
            (Self::Equals(key, value), Some(labels)) => labels.get(key) == Some(value),
        }
    }
}

/// The objects in one namespace that a GET request selects.
pub(super) struct Scope {
    pub(super) plural: String,
    terms: Box<[Term]>,
}

impl Scope {
    /// Returns `None` for a kind without namespaces.
    pub(super) fn of(path: &str, parameters: &str) -> Option<Self> {
        let mut parts = path.split_once("/namespaces/")?.1.split('/').skip(1);
        let plural = parts.next()?.to_owned();
        let mut terms = Vec::from_iter(parts.next().map(|name| Term::Name(name.to_owned())));
        for (parameter, selector) in form_urlencoded::parse(parameters.as_bytes()) {
            match &*parameter {
                "labelSelector" => terms.extend(selector.split(',').map(Term::of_label)),
                "fieldSelector" => terms.extend(selector.split(',').filter_map(Term::of_field)),
                _ => {}
            }
        }
        Some(Self { plural, terms: terms.into() })
    }

    pub(super) fn covers(&self, changed: &Changed) -> bool {
        self.plural == changed.plural && self.terms.iter().all(|term| term.may_select(changed))
    }

    pub(super) fn is_list(&self) -> bool {
        !matches!(self.terms.first(), Some(Term::Name(_)))
    }

    pub(super) fn requires_label(&self, label: &str) -> bool {
        self.terms
            .iter()
            .any(|term| matches!(term, Term::Has(key) | Term::Equals(key, _) if key == label))
    }
}
