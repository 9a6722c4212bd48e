//! Puts a key, and reads it back.

#[tokio::main]
async fn main() -> Result<(), etcd_client::Error> {
    let mut client = etcd_client::Client::connect(["http://127.0.0.1:2379"], None).await?;
    client.put("color", "blue", None).await?;
    let color = client.get("color", None).await?;
    println!("{}", color.kvs()[0].value_str()?);
    Ok(())
}
