//! Programs spawn the client's futures on other threads. A signature does not show whether the future of an `async fn`
//! is `Send`, so this module stops compiling if one of them loses that property.

use bytes::Bytes;
use client::http::{Http, Response};
use client::{Client, DecodedMirror, Lock, Mirror, Registration};

fn assert_send(_: impl Future + Send) {}

fn any<T>() -> T {
    unreachable!("the futures are only type-checked")
}

#[expect(dead_code, reason = "the compiler performs this check")]
fn futures_are_send() {
    assert_send(Client::agreement(any()));
    assert_send(Client::batch(any(), any()));
    assert_send(Client::batch_lines(any(), any::<Bytes>(), any()));
    assert_send(Client::batch_with(any(), any(), any()));
    assert_send(Client::cluster(any()));
    assert_send(Client::count(any(), any()));
    assert_send(Client::delete(any(), any(), any()));
    assert_send(Client::delete_prefix(any(), any()));
    assert_send(Client::delete_range(any(), any(), any()));
    assert_send(Client::delete_with(any(), any(), any()));
    assert_send(Client::drill_isolate(any(), any()));
    assert_send(Client::drills(any()));
    assert_send(Client::evict(any(), any(), any()));
    assert_send(Client::export(any(), any()));
    assert_send(Client::followers(any()));
    assert_send(Client::forget_followers(any(), any(), any()));
    assert_send(Client::get(any(), any()));
    assert_send(Client::get_changed(any(), any(), any(), any()));
    assert_send(Client::get_part(any(), any(), any(), any()));
    assert_send(Client::get_siblings(any(), any()));
    assert_send(Client::get_siblings_with(any(), any(), any()));
    assert_send(Client::get_with(any(), any(), any()));
    assert_send(Client::head(any(), any()));
    assert_send(Client::healthy(any()));
    assert_send(Client::history(any(), any()));
    assert_send(Client::import(any(), any::<Bytes>(), any()));
    assert_send(Client::increment(any(), any(), any()));
    assert_send(Client::leave(any(), any()));
    assert_send(Client::leaving(any()));
    assert_send(Client::list(any(), any(), any(), any()));
    assert_send(Client::lock(any(), any(), any()));
    assert_send(Client::lock_with(any(), any(), any()));
    assert_send(Client::lock_until(any(), any(), any(), |_| true, std::future::pending()));
    assert_send(Client::long_poll(any(), any(), any(), any()));
    assert_send(Client::make_token(any(), any(), any()));
    assert_send(Client::mirror(any(), any::<Bytes>()));
    assert_send(Client::mirror_with::<String>(any(), any::<Bytes>(), any()));
    assert_send(Client::purge_history(any(), any()));
    assert_send(Client::put(any(), any(), any::<Bytes>()));
    assert_send(Client::put_report(any(), any(), any(), any()));
    assert_send(Client::put_with(any(), any(), any::<Bytes>(), any()));
    assert_send(Client::reaches_majority(any()));
    assert_send(Client::ready(any()));
    assert_send(Client::recorded_values(any(), any()));
    assert_send(Client::recover(any(), any::<Bytes>(), any()));
    assert_send(Client::register(any(), any(), any::<Bytes>(), any()));
    assert_send(Client::register_with(any(), any(), any::<Bytes>(), any()));
    assert_send(Client::repair(any(), any()));
    assert_send(Client::repairs(any()));
    assert_send(Client::reports(any(), any(), any()));
    assert_send(Client::reset_followers(any(), any()));
    assert_send(Client::restore(any(), any::<Bytes>(), any()));
    assert_send(Client::restore_keys(any(), any()));
    assert_send(Client::revoke_token(any(), any()));
    assert_send(Client::roster(any(), any(), any(), any()));
    assert_send(Client::quotas(any()));
    assert_send(Client::remove_quota(any(), any()));
    assert_send(Client::set_quota(any(), any(), any()));
    assert_send(Client::rotate_token(any(), any(), any(), any()));
    assert_send(Client::tokens(any()));
    assert_send(Client::tree(any(), any()));
    assert_send(Client::undo(any(), any()));
    assert_send(Client::update(any(), any(), any(), any()));
    assert_send(Client::update_batch(any(), any(), any()));
    assert_send(Client::usage(any(), any(), any(), any()));
    assert_send(Client::wait_for_followers(any(), any(), any(), any()));
    assert_send(Client::watch(any(), any(), any()));
    assert_send(DecodedMirror::<String>::changed(any()));
    assert_send(Http::send(any(), any(), any()));
    assert_send(Http::send_with_idle_timeout(any(), any(), any()));
    assert_send(Http::upgrade(any(), any(), any()));
    assert_send(Lock::lost(any()));
    assert_send(Lock::release(any()));
    assert_send(Mirror::changed(any()));
    assert_send(Registration::close(any()));
    assert_send(Registration::update(any(), any::<Bytes>()));
    assert_send(Response::chunk(any()));
}
