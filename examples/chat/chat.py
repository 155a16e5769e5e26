"""A small language model that answers word by word.

pip install torch transformers
palm run examples/chat/chat.py
"""

from collections.abc import Iterator

import palm
from palm import RegisteredServer, run_server

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_TOKENS = 300
"""The maximum length of an answer."""


class Model:
    def __init__(self) -> None:
        from transformers import AutoModelForCausalLM, AutoTokenizer  # imported late to keep the supervisor small

        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        self.model = AutoModelForCausalLM.from_pretrained(MODEL)

    def pieces(self, question: str) -> Iterator[str]:
        """Generate text greedily. The output is deterministic, so another instance can resume it after a crash."""
        import torch

        chat = [{"role": "user", "content": question}]
        ids = self.tokenizer.apply_chat_template(
            chat, add_generation_prompt=True, return_tensors="pt", return_dict=True
        )["input_ids"]
        tokens, sent, cache = [], "", None
        while len(tokens) < MAX_TOKENS:
            with torch.inference_mode():
                output = self.model(ids, past_key_values=cache, use_cache=True)
            ids, cache = output.logits[:, -1:].argmax(-1), output.past_key_values
            if ids.item() == self.tokenizer.eos_token_id:
                return
            tokens.append(ids.item())
            text = self.tokenizer.decode(tokens)
            if not text.endswith("\N{REPLACEMENT CHARACTER}"):  # a token can end in the middle of a character
                yield text[len(sent) :]
                sent = text


class Chat(RegisteredServer):
    def __init__(self):
        self.model = self.load()

    def load(self):  # a separate method, so that test_chat.py can substitute a fake
        return Model()

    @palm.function(concurrency=4)  # otherwise each reader would wait for the whole answers of the others
    def answer(self, question: str) -> Iterator[str]:
        for piece in self.model.pieces(question):
            if self.message.cancelled:  # the caller has stopped reading
                return
            yield piece


if __name__ == "__main__":
    run_server(Chat, "chat", ["answer"])
