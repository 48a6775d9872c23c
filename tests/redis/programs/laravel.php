<?php
// Uses Laravel's rate limiter, cache and locks with phpredis. Usage: laravel.php PORT

require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';

use Illuminate\Cache\{RateLimiter, RedisStore, Repository};
use Illuminate\Redis\RedisManager;

function expect(mixed $actual, mixed $expected): void
{
    if ($actual !== $expected) {
        throw new Exception(json_encode($actual) . ' instead of ' . json_encode($expected));
    }
}

function expectRefusal(string $text, callable $action): void
{
    try {
        $action();
    } catch (RedisException $error) {
        if (str_contains($error->getMessage(), $text)) {
            return;
        }
        throw $error;
    }
    throw new Exception("no exception with '$text'");
}

$redis = new RedisManager(null, 'phpredis', ['default' => ['host' => '127.0.0.1', 'port' => (int) $argv[1]]]);
$cache = new Repository(new RedisStore($redis));
$limiter = new RateLimiter($cache);

$attempts = array_map(fn (): bool => $limiter->attempt('login', 5, fn (): bool => true, 600), range(1, 100));
expect(count(array_filter($attempts)), 5);
expect($redis->ttl('login') > 0 && $limiter->availableIn('login') > 0, true);
expect([$cache->add('page', 'first', 600), $cache->add('page', 'second', 600), $cache->get('page')], [true, false, 'first']);

foreach ([600, 0] as $seconds) {
    [$lock, $rival] = [$cache->lock('lock', $seconds), $cache->lock('lock', $seconds)];
    expect([$lock->get(), $rival->get(), $rival->release(), $lock->release()], [true, false, false, true]);
    expect([$rival->get(fn (): string => 'ran'), $redis->exists('lock')], ['ran', 0]);
}

expectRefusal('unknown script', fn (): mixed => $redis->eval('return 1', 0));
expectRefusal('all databases', fn (): mixed => $redis->flushall());
expectRefusal('queues', fn (): mixed => $redis->rpush('jobs', 'job'));
expectRefusal("(key 'redis/0/tag')", fn (): mixed => $redis->sadd('tag', ...range(1, 1500)));

$cache->flush();
expect($cache->add('page', 'third', 600), true);
echo "passed\n";
