//! Transcripts of the etcd v3 API: requests, and the replies that a real etcd gave to them.
//!
//! A file in `tests/data/conformance/` holds cases. A case is a sequence of steps. A step is one or more commands, a line
//! of dashes, and the expected replies. Only `conformance --update` writes replies, from a real etcd.
//!
//! ```text
//! # case: A put answers with the revision that it made [3.1.4a]
//! put a=1
//! range a
//! ----
//! rev=+1
//! rev=+1 count=1
//!   kv a=1 create=+1 mod=+1 version=1
//! ```
//!
//! # Replies
//!
//! A reply shows every field of etcd's protocol that is set. So a missing or an additional field is a difference.
//!
//! - Revisions count from the start of the case: `+1` is the first revision that the case makes.
//! - `rev=+1` stands for a header with this revision and the cluster, member and term of the server. Any other header
//!   is shown field by field, such as `header{rev=+1}`. A missing header is `header=none`.
//! - Values that differ between servers have aliases: `<cluster>`, `<member>`, `<id>`, `<hash 1>`, `<bytes>`,
//!   `<index>`. Equal hashes have the same number.
//! - If `docs/compatibility.md` lists a difference, a line `---- quorate` and Quorate's replies follow etcd's. They are
//!   written by hand.
//!
//! # Commands
//!
//! | command | does |
//! |---|---|
//! | `put KEY=VALUE`, `range KEY..END`, `delete`, `stream`, `compact REV` | calls a method of KV; [`verbs`] lists all methods |
//! | `txn` with indented `if`, `then`, `else` | calls `Txn`; `then txn` nests a transaction |
//! | `FIELD=VALUE`, `FIELD` | sets a field of the request; `a.b=` sets a field of an inner message |
//! | `watch W KEY..END`, `watch W cancel ID`, `watch W progress` | sends a request on the watch stream W, and reads one response |
//! | `expect W N`, `expect W none` | reads N responses; checks that none arrives for a moment |
//! | `finish W`, `close W` | ends the requests of a stream; resets the stream |
//! | `tally W N`, `until W rev=REV` | reads N events and summarizes them; reads up to a revision |
//! | `tally W N KEY..END` | continues on a new stream if the server ends W |
//! | `keepalive ID ...`, `observe W NAME` | renews leases; follows an election on the stream W |
//! | `bg NAME COMMAND`, `pending NAME`, `join NAME` | starts a call; checks that it still waits; waits for its reply |
//! | `5x COMMAND` | repeats a command with the numbers 1 to 5 for `%`, and shows the last reply |
//! | `fill 5x COMMAND`, `together 5x COMMAND` | repeats a command until it is refused, from where revisions count anew; sends all at the same time |
//! | `await TEXT COMMAND` | repeats a command until the reply has this text |
//! | `restart` | kills all members and starts them again |
//! | `use M` | sends the next requests to this member: `m0`, `m1` or `m2` |
//! | `kill M`, `stop M`, `pause M`, `resume M`, `start M` | sends SIGKILL, SIGTERM, SIGSTOP or SIGCONT to a member; starts it. `start m3` starts a member that joins |
//! | `ended M` | waits until a removed member ends |
//! | `users` | enables authentication with `root`, and with `reader`, `writer` and the write-only `sender` of the keys `a..c` |
//! | `as USER,USER COMMAND` | runs a command with each user's last token, `$token`. `everyone` is `anonymous,reader,writer,root` |
//! | `tls M`, `certificate NAME` | restarts a member with a TLS port; sends the next requests there, with this common name |
//! | `stored TEXT` | searches the data directory and the logs of `m0` |
//!
//! A number may be `+3` (the third revision of the case), `0x10`, or a variable: `$id` (the last id that the server
//! chose), `$key` (the last key of a lock), `$member` (this member), `$m1` (a member by name), `$other` (another
//! member). Bytes may be escaped (`\x00`, `\0`), quoted, or repeated (`x*1000`).
//!
//! # Requirements of a case
//!
//! Each case begins with the deletion of all keys, leases and alarms, and of the users of earlier cases.
//! A comment states what a case needs:
//!
//! | comment | meaning |
//! |---|---|
//! | `# server: FLAGS` at the top of a file | a server that is started with these flags |
//! | `# members: 3` at the top of a file | a new cluster of this size for each case. `m0` leads |
//! | `# members: 1` at the top of a file | a single member |
//! | `# needs: the leader` | the leader, because a follower gives other replies |
//! | `# needs: fresh` | a store without any write before |
//! | `# needs: restart` | a server that the test may kill |
//! | `# needs: an older version` | a version of Quorate that does not exist |
//! | `# needs: an open watch across a state snapshot` | a follower that takes a state without closing its connections |
//!
//! Cases that need a missing feature are recorded and run on etcd. On Quorate they count as *later*.

pub mod aliases;
pub mod ids;
pub mod members;
pub mod report;
pub mod requests;
pub mod run;
pub mod script;
pub mod session;
pub mod show;
pub mod step;
pub mod streams;
pub mod tally;
pub mod txn;
pub mod users;
pub mod verbs;
pub mod wire;
pub mod words;
