"""Chat histories and Django Channels: what is added through one node is found through the others."""

import asyncio

import pytest
from conftest import PATIENCE, Cluster, until


@pytest.mark.filterwarnings("ignore:.*being sunset")
def test_langchain(cluster: Cluster) -> None:
    from langchain_community.chat_message_histories import RedisChatMessageHistory

    a, b, c = (RedisChatMessageHistory("ada", cluster.tcp_url("langchain", node), ttl=600) for node in "abc")
    a.add_user_message("wie spät?")
    b.add_ai_message("noon")
    until(lambda: [(each.type, each.content) for each in c.messages] == [("human", "wie spät?"), ("ai", "noon")])
    assert 0 < b.redis_client.ttl(b.key) <= 600
    c.clear()
    until(lambda: a.messages == [])


def test_llama_index(observers: Cluster) -> None:
    from llama_index.core.llms import ChatMessage
    from llama_index.storage.chat_store.redis import RedisChatStore

    # It inserts by reading the list and writing it back.
    a, b, c = (RedisChatStore(observers.tcp_url("llama", node), ttl=600) for node in "abc")
    one, two, three, four = (ChatMessage(content=word) for word in ["one", "two", "three", "four"])
    a.set_messages("ada", [one, three])
    b.add_message("ada", four)
    c.add_message("ada", two, idx=1)
    assert a.get_messages("ada") == [one, two, three, four]
    b.delete_last_message("ada")
    assert asyncio.run(c.aget_messages("ada")) == [one, two, three] and b.get_keys() == ["ada"]
    c.delete_messages("ada")
    assert a.get_messages("ada") == []


def test_django_channels(observers: Cluster) -> None:
    from channels_redis.core import RedisChannelLayer

    async def run() -> None:
        # Its pops block for five seconds, which is also when redis-py gives up by default.
        hosts = [{"address": observers.tcp_url("channels", node), "socket_timeout": PATIENCE} for node in "abc"]
        # It lists a group's members with a plain read.
        layers = [RedisChannelLayer([host]) for host in hosts]
        members = [(layer, await layer.new_channel()) for layer in layers]
        for layer, channel in members:
            await layer.group_add("room", channel)
        for number, sender in enumerate(layers):
            heard = asyncio.gather(*(layer.receive(channel) for layer, channel in members))
            await sender.group_send("room", {"type": "said", "number": number})
            assert await asyncio.wait_for(heard, PATIENCE) == [{"type": "said", "number": number}] * 3
        for layer in layers:
            await layer.flush()

    asyncio.run(run())
