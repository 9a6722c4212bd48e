//! `demo --sample`: the keys of a small shop, a few Kubernetes objects, a quota, and a light load.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use quorate_logic::mvcc::prefix_range;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};

use crate::client::{CallError, Connection, DialOptions, FailoverClient};

/// The sample uses 84 % of the first quota, so eight more keys reach it.
pub(super) const QUOTA_FILE: &str = "\
quotas:
  - prefix: /shop/images/
    keys: 50
  - prefix: /shop/
    bytes: 20MB
";
/// The load never writes below this prefix, so a user can delete it and bring it back.
pub(super) const QUIET_PREFIX: &str = "/shop/products/";

const CATEGORIES: [&str; 4] = ["books", "games", "music", "tools"];
const PRODUCTS: usize = 200;
const IMAGES: usize = 42;
const CUSTOMERS: usize = 300;
const ORDERS: usize = 250;
const CARTS: usize = 40;
const TXN_OPS_MAX: usize = 100;

const LOAD_INTERVAL: Duration = Duration::from_millis(100);
/// The load ends after an hour. That bounds the history and the archive, which the demo never compacts.
const LOAD_STEPS: usize = 36_000;

/// Values that a `kube-apiserver` 1.34 has stored.
const OBJECTS: [(&str, &[u8]); 3] = [
    ("/registry/deployments/shop/web", include_bytes!("../../yaml/samples/deployment")),
    ("/registry/secrets/shop/database", include_bytes!("../../yaml/samples/secret")),
    ("/registry/services/specs/shop/web", include_bytes!("../../yaml/samples/service")),
];

pub(super) async fn write(options: &DialOptions) -> Result<(), CallError> {
    let client = FailoverClient::new(DialOptions { is_patient: true, ..options.clone() });
    for puts in keys().chunks(TXN_OPS_MAX) {
        let success = puts.iter().map(|put| RequestOp { request: Some(put.clone()) }).collect();
        send(&client, Request::RequestTxn(TxnRequest { success, ..Default::default() })).await?;
    }
    Ok(())
}

/// Sends ten requests a second, to each member in turn.
pub(super) async fn load(options: &DialOptions) -> Infallible {
    let client = |url: &String| FailoverClient::of_member(options, vec![url.clone()], &[]);
    let clients = Vec::from_iter(options.endpoints.iter().map(client));
    let mut ticks = interval(LOAD_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for (step, client) in (0..LOAD_STEPS).zip(clients.iter().cycle()) {
        ticks.tick().await;
        // The user may kill members, and the demo reports that by itself.
        let _ = send(client, request(step)).await;
    }
    std::future::pending().await
}

fn keys() -> Vec<Request> {
    let settings = json!({"currency": "EUR", "checkout": {"retries": 3, "timeout": "5s"}});
    let mut puts = vec![put("/shop/config/settings".to_owned(), settings.to_string())];
    puts.extend(OBJECTS.map(|(key, value)| put(key.to_owned(), value)));
    puts.extend((0..PRODUCTS).map(|number| {
        let description = "A sample product. ".repeat(30 + number % 50);
        let product = json!({"cents": 499 + 50 * number, "description": description});
        put(product_key(number), product.to_string())
    }));
    puts.extend((0..IMAGES).map(|number| {
        let pixels = Vec::from_iter((0..=u8::MAX).cycle().take(4000 + 250 * number));
        put(format!("/shop/images/{number:03}.raw"), pixels)
    }));
    puts.extend((0..CUSTOMERS).map(|number| {
        let customer = json!({"mail": format!("c{number}@example.com"), "notes": "-".repeat(250)});
        put(format!("/shop/customers/{number:04}"), customer.to_string())
    }));
    puts.extend((0..ORDERS).map(|number| put(order_key(number), basket(number))));
    puts.extend((0..CARTS).map(cart));
    puts
}

/// Returns one request of the load. Each new order replaces the oldest, so the number of keys stays.
fn request(step: usize) -> Request {
    let round = step / 10;
    match step % 10 {
        0 => put(order_key(ORDERS + round), basket(round)),
        1 => {
            let key = order_key(round).into();
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        }
        2 | 3 => cart(step + round),
        4 => {
            let (key, range_end) = prefix_range("/shop/config/".into());
            Request::RequestRange(RangeRequest { key, range_end, ..Default::default() })
        }
        _ => {
            let key = product_key(step * 7 % PRODUCTS).into();
            Request::RequestRange(RangeRequest { key, ..Default::default() })
        }
    }
}

fn product_key(number: usize) -> String {
    format!("{QUIET_PREFIX}{}/{number:03}", CATEGORIES[number % CATEGORIES.len()])
}

fn order_key(number: usize) -> String {
    format!("/shop/orders/{number:05}")
}

fn cart(number: usize) -> Request {
    put(format!("/shop/carts/{:02}", number % CARTS), basket(number))
}

fn basket(number: usize) -> String {
    let item = |at| json!({"product": product_key((number + at) % PRODUCTS), "count": 1 + at % 3});
    json!({"items": Vec::from_iter((0..6 + number % 12).map(item))}).to_string()
}

fn put(key: String, value: impl Into<Bytes>) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), value: value.into(), ..Default::default() })
}

/// Every request of the sample may be repeated.
async fn send(client: &FailoverClient, request: Request) -> Result<(), CallError> {
    let call = async |member: Connection| {
        Ok(match request.clone() {
            Request::RequestRange(range) => member.kv().range(range).await?.map(drop),
            Request::RequestPut(put) => member.kv().put(put).await?.map(drop),
            Request::RequestDeleteRange(range) => member.kv().delete_range(range).await?.map(drop),
            Request::RequestTxn(txn) => member.kv().txn(txn).await?.map(drop),
        })
    };
    client.call("sample request", call).await
}
