import { Etcd3 } from "etcd3";

const client = new Etcd3({ hosts: "http://127.0.0.1:2379" });
await client.put("color").value("blue");
console.log(await client.get("color").string());
client.close();
