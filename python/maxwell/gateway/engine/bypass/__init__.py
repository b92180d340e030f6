"""Finds the credentials and settings with which a program could avoid the gateway.

A program that has only a bearer token for Bedrock gets placeholder AWS credentials, so it cannot
use an instance role.
"""
