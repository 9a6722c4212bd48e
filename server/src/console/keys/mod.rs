//! The view `keys`. It serves all routes that begin with `keys`, also `keys.css` and `keys.js`.

use std::rc::Rc;

use super::{Cluster, Problem, Reply, Request};

pub(super) async fn serve(_cluster: &Rc<Cluster>, request: &Request) -> Result<Reply, Problem> {
    match request.route() {
        "keys.css" => Ok(Reply::css("")),
        "keys.js" => Ok(Reply::script("")),
        _ => Err(Problem::not_found("The console has no such page.")),
    }
}
