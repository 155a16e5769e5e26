import django

import palm

django.setup()

from blog.models import Article


class Blog(palm.RegisteredServer):
    @palm.rpc
    def tag(self, article_id: int, name: str) -> bool:
        Article.objects.get(pk=article_id).tags.add(name)
        return True
