"""Reads the code blocks of a recipe."""

import pathlib
import re

import yaml

CHECKOUT = pathlib.Path(__file__).parents[3]


def blocks(page, language):
    text = (CHECKOUT / "docs" / "recipes" / f"{page}.md").read_text()
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def block(page, language, text):
    """Returns the only block that contains `text`."""
    (found,) = (each for each in blocks(page, language) if text in each)
    return found


def documents(page):
    return [document for each in blocks(page, "yaml") for document in yaml.safe_load_all(each)]


def values(page, key):
    """Returns the only YAML document that has `key` at its top level."""
    (found,) = (document for document in documents(page) if key in document)
    return found


def manifests(page, kind):
    return [document for document in documents(page) if document.get("kind") == kind]
