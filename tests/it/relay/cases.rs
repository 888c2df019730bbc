//! Tests the relay against failures that are known from other outbox relays and change data capture tools.
//!
//! Each module reproduces one failure mode, and its opening comment states what must hold. The failure modes that involve
//! RabbitMQ are in `rabbitmq`.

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
