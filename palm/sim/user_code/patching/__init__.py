"""Installs the sandbox's replacements in modules, whenever they were imported."""
