<?php
// Symfony's plain and tagged caches on phpredis, in a shard of 1 MiB that evicts. The arguments are the DSNs of three nodes.
require "Symfony/Component/Cache/autoload.php";

use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;

$connections = array_map([RedisAdapter::class, "createConnection"], array_slice($argv, 1));

[$a, $b, $c] = array_map(fn ($redis) => new RedisAdapter($redis, "plain", 600), $connections);
assert($a->get("user", fn () => ["name" => "Ada"]) === ["name" => "Ada"]);
assert($b->get("user", fn () => "computed again") === ["name" => "Ada"]);
assert($b->saveDeferred($b->getItem("x")->set(1)) && $b->saveDeferred($b->getItem("y")->set(2)) && $b->commit());
assert($c->delete("x") && !$a->hasItem("x") && $a->getItem("y")->get() === 2);
assert($c->clear() && !$a->hasItem("user"));

[$a, $b, $c] = array_map(fn ($redis) => new RedisTagAwareAdapter($redis, "tagged"), $connections);
assert($a->save($a->getItem("ada")->set("Lovelace")->tag(["people", "authors"])));
assert($a->save($a->getItem("home")->set("London")->tag("places")));
assert($b->getItem("ada")->get() === "Lovelace");
assert($b->invalidateTags(["authors"]) && !$c->hasItem("ada") && $c->hasItem("home"));

// Twice the shard's size. Eviction takes pages and spares their tag's set, so the tag still finds all that are left.
$pages = array_map(fn ($number) => "page$number", range(1, 100));
foreach ($pages as $page) {
    assert($a->save($a->getItem($page)->set(random_bytes(20000))->tag("pages")));
}
$left = fn () => count(array_filter($pages, [$c, "hasItem"]));
while ($left() > 60) {
    usleep(100000);
}
assert($left() > 0 && $b->invalidateTags(["pages"]) && $left() === 0);
echo "ok";
