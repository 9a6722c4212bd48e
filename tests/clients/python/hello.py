import asyncio

import aetcd


async def main() -> None:
    async with aetcd.Client("127.0.0.1", 2379) as client:
        await client.put(b"color", b"blue")
        color = await client.get(b"color")
        print(color.value.decode())


asyncio.run(main())
