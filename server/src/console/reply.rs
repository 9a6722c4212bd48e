//! The responses of views: pages inside the frame, fragments for scripts, and assets.

use askama::Template;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use http_body_util::Full;

use super::cluster::Health;
use super::name::Name;
use super::{Cluster, Problem, Request};

const HTML: &str = "text/html; charset=utf-8";
/// Further full prefixes share one banner.
const QUOTA_BANNERS_MAX: usize = 3;

/// An entry of the navigation.
struct View {
    route: &'static str,
    title: &'static str,
}

const VIEWS: [View; 4] = [
    View { route: "", title: "Overview" },
    View { route: "space", title: "Space" },
    View { route: "load", title: "Load" },
    View { route: "keys", title: "Keys" },
];

pub(super) struct Reply {
    status: StatusCode,
    content_type: &'static str,
    body: String,
    /// With a title, the body is the content of a page, and gets the frame.
    title: Option<String>,
    has_heading: bool,
    refresh: Refresh,
}

/// The part of a page that the script fetches again. `console.js` reads the names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refresh {
    Frame,
    Page,
    /// The page shows a problem, and is loaded anew once the problem has passed.
    Retry,
}

#[derive(Template)]
#[template(path = "frame.html")]
struct Frame<'a> {
    title: &'a str,
    route: &'a str,
    /// The title of the view, if the content has no heading of its own.
    heading: Option<&'a str>,
    content: &'a str,
    refresh: Refresh,
    health: Health,
    endpoints: Vec<Name>,
    user: Option<Name>,
}

/// Returns the HTML of a template.
pub(super) fn render(template: &impl Template) -> String {
    template.render().expect("the templates only write to a string")
}

impl Reply {
    /// Returns a page. `content` comes from [`render`], and goes into `<main>`. It should begin with an `<h1>`.
    pub(super) fn page(title: &str, content: String) -> Self {
        Self { title: Some(title.to_owned()), ..Self::fragment(content) }
    }

    /// Returns HTML from [`render`] without the frame.
    pub(super) fn fragment(html: String) -> Self {
        Self::asset(HTML, html)
    }

    pub(super) fn css(text: &'static str) -> Self {
        Self::asset("text/css; charset=utf-8", text)
    }

    pub(super) fn script(text: &'static str) -> Self {
        Self::asset("text/javascript; charset=utf-8", text)
    }

    pub(super) fn asset(content_type: &'static str, body: impl Into<String>) -> Self {
        let body = body.into();
        Self {
            status: StatusCode::OK,
            content_type,
            body,
            title: None,
            has_heading: true,
            refresh: Refresh::Frame,
        }
    }

    /// Keeps the script from fetching the page again.
    pub(super) fn still(self) -> Self {
        Self { refresh: Refresh::Frame, ..self }
    }

    /// Makes the script fetch the whole page again every few seconds.
    pub(super) fn live(self) -> Self {
        Self { refresh: Refresh::Page, ..self }
    }

    /// Gives the page the status of a problem that it shows in place of its data.
    pub(super) fn with_problem(self, problem: &Problem) -> Self {
        let refresh = if problem.is_transient() { Refresh::Retry } else { Refresh::Frame };
        Self { refresh, ..self }.with_status(problem.status())
    }

    pub(super) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    pub(super) fn into_response(
        self,
        request: &Request,
        cluster: &Cluster,
    ) -> Response<Full<Bytes>> {
        let options = cluster.options();
        let name = |text: &str| Name::new(text.as_bytes());
        let view = VIEWS.into_iter().find(|view| view.route == request.route());
        let body = match &self.title {
            None => self.body,
            Some(title) => render(&Frame {
                title,
                route: request.route(),
                heading: view.filter(|_| !self.has_heading).map(|view| view.title),
                content: &self.body,
                refresh: self.refresh,
                health: cluster.health(),
                endpoints: options.endpoints.iter().map(|endpoint| name(endpoint)).collect(),
                user: options.credentials.user().map(name),
            }),
        };
        let response = Response::builder().status(self.status);
        let response = response.header(CONTENT_TYPE, self.content_type);
        response.body(body.into()).expect("the headers are constants")
    }
}

/// The page has an error status, and the problem as its element `.state`.
impl From<Problem> for Reply {
    fn from(problem: Problem) -> Self {
        let page = Self::page(problem.title(), render(&problem));
        Self { has_heading: false, ..page }.with_problem(&problem)
    }
}
