//! Serves followers. Members and relays share everything here except `fleet` and `member`.
//!
//! | module | responsibility |
//! |---|---|
//! | `admission` | checking a caller's token before its connection is upgraded |
//! | `connections` | the tasks that read and write the connections of the protocol |
//! | `member` | the thread that feeds a member's children |
//! | `fleet` | the summaries that the members exchange |
//! | `views` | the JSON views |

pub mod admission;
pub mod connections;
pub mod fleet;
pub mod member;
pub mod views;
