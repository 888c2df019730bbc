//! Failures that people have met with this kind of software. The name of each test begins with its
//! case; most cases have a file here, and some also have tests elsewhere.
//!
//! | case | what must hold |
//! |---|---|
//! | a01 | An idle outbox in a busy database does not keep the server from removing WAL. |
//! | a02 | A slot that is about to lose its WAL is reported while there is still time; once it is lost, one command brings everything. |
//! | a03 | A relay that is killed again and again loses nothing and keeps the order, and duplicates are identical. |
//! | a04 | An event that the broker refuses is never confirmed to PostgreSQL. |
//! | a05 | While the outbox is polled, a row that is committed late is sent, and holds nobody up. |
//! | a06 | A relay whose slot is in use waits for it, and takes over when the other client is gone. |
//! | a07 | A broker that hangs costs neither the replication connection nor more memory. |
//! | a08 | After a failover to a server without the slot, the relay halts and does not start from "now"; one command brings everything. |
//! | a09 | Payloads of every type arrive as they are, wherever a route puts them. |
//! | a10 | An event that is too large halts its own ordering key, and no other. |
//! | a11 | The application can still update and delete rows of a table that has no primary key. |
//! | a12 | A publication that is newer than the slot's position halts the relay, and no event is skipped. |
//! | a13 | Updates, deletes and truncates of the outbox are no events, and do not stop the relay. |
//! | a14 | A Kafka topic that is missing or forbidden is reported, and other topics go on. |
//! | a15 | A message that RabbitMQ cannot route does not count as delivered, although RabbitMQ acknowledges it. |
//! | a16 | An exchange that is missing holds back its own events, and no others. |
//! | a17 | A transaction of a million rows fits into the usual memory. |
//! | a18 | A key goes to the partition to which Java's clients would send it. |
//! | a19 | An insert into any partition of an outbox table is sent once. |
//! | a20 | A row is read with the columns that its table had when the row was written. |
//! | a21 | Tables and columns are known by their exact names, whatever those are. |
//! | a22 | NULL is not empty text, in a payload as in a key, and an event without an aggregate type halts the relay. |
//! | a23 | An event whose topic name is invalid halts the relay, and no two names are merged. |
//! | a24 | A RabbitMQ that is short of memory is reported and waited for, and nothing is sent twice. |
//! | a25 | Users, passwords and virtual hosts may contain any character, and no password is ever logged. |
//! | a26 | `sslmode` means what it means to libpq, a login is bound to the server's certificate, and what is wrong with that is named. |
//! | a27 | Through a pooler that shares sessions, the outbox can still be polled, and replication is refused. |
//! | a28 | Whoever makes a slot names the transactions that it waits for, and leaves no slot behind when it gives up. |
//! | a29 | PostgreSQL can shut down while a relay is connected, whatever the relay is waiting for. |
//! | a30 | Numbers, escapes and depth of JSON survive, wherever a route puts it. |
//! | a31 | A message that RabbitMQ refuses is sent again before later ones of its ordering key. |
//! | a32 | A message that a consumer gets twice, at once or much later, takes effect once, and one whose handler has failed is handled again. |
//! | a33 | Old rows are deleted only once they are published, and no writer waits a second for that. |
//! | a34 | A server that lacks something is refused with one line for each cause, and no slot is left behind. |
//! | a35 | Heartbeats and other programs' messages are no events, hide none, and keep no WAL. |
//! | a36 | A large part of an outbox is sent again in bounded memory, and the last record of a key stays its newest event. |

mod a01;
mod a02;
mod a03;
mod a04;
mod a05;
mod a06;
mod a07;
mod a08;
mod a10;
mod a11;
mod a12;
mod a13;
mod a14;
mod a17;
mod a18;
mod a19;
mod a20;
mod a21;
mod a23;
mod a27;
mod a28;
mod a29;
mod a30;
mod a32;
mod a34;
mod a35;
mod rabbitmq;
