<?php
// Uses PHP's sessions with the Redis handler at two sites. Usage: sessions.php PHASE PORT PORT

[, $phase, $east, $west] = $argv;
set_error_handler(fn ($level, $message) => throw new ErrorException($message));
ini_set('session.save_handler', 'redis');
ini_set('session.use_cookies', '0');

// Runs one request of a session, and returns the session's user after it.
function request($port, $id, $action = null)
{
    session_save_path("tcp://127.0.0.1:$port?database=1");
    session_id($id);
    session_start();
    if ($action === 'logout') {
        session_destroy();
        return null;
    }
    if ($action === 'login') {
        $_SESSION['user'] = $id;
    }
    $user = $_SESSION['user'] ?? null;
    session_write_close();
    return $user;
}

function expect($actual, $expected)
{
    if ($actual !== $expected) {
        throw new Exception(json_encode($actual) . ' instead of ' . json_encode($expected));
    }
}

if ($phase === 'before') {
    request($east, 'ada', 'login');
    ini_set('redis.session.locking_enabled', '1');
    request($west, 'bob', 'login');
    // This request gets the session's lock only if the first has released it.
    expect(request($west, 'bob'), 'bob');
} elseif ($phase === 'during') {
    expect(request($west, 'ada'), 'ada');
    request($east, 'bob', 'logout');
    // This later request extends the session with EXPIRE, which must not undo the logout.
    expect(request($west, 'bob'), 'bob');
    request($west, 'eve', 'login');
} else {
    foreach ([$east, $west] as $port) {
        expect([request($port, 'ada'), request($port, 'bob'), request($port, 'eve')], ['ada', null, 'eve']);
    }
}
echo "$phase passed\n";
