//! The selection of a keyspace by port, TLS server name and preamble.
